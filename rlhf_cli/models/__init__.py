"""Load, adapt and save models of transformers: heads, LoRA, row layouts, vision, and the memory that one model takes.

internals/ has the private names of transformers, PEFT and torch. Start at load.py and architecture.py.
"""
