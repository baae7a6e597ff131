"""The private names and patches of transformers, PEFT and torch, one module for each library.

tests/models/test_internals.py fails when a new version changes them, and tests/project/test_private_names.py when
other code uses one.
"""
