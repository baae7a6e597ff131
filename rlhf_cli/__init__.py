"""The RLHF pipeline as one command line: sft, rm, merge-lora, ppo, raft."""

import sys

from rlhf_cli.compat.moved import MovedModules

__version__ = "0.11.0"

# It comes first, because an updated checkout may still have the old folders, with only __pycache__ in them.
sys.meta_path.insert(0, MovedModules())
