"""Generation with vLLM, which runs in its own process and Python environment."""
