"""Generate responses to prompts, with the built-in engine or with vLLM: sampling, stopping and the KV cache.

Start at engine.py for the interface, and at driver.py for how the ranks share the work.
"""
