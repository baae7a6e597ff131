"""Load, adapt and save models of transformers: heads, LoRA, row layouts, compiled kernels, vision, and their memory.

internals/ has the private names of transformers, PEFT and torch. Start at load.py and architecture.py.
"""
