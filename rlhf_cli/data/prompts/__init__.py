"""Prompts in a memory-mapped file, from which a row is built when it is needed."""
