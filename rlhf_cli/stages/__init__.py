"""The commands that make a run directory: `sft`, `rm`, `ppo` and the like, `evaluate`, `annotate` and `export`.

Each has its own algorithm or output, such as GGUF files, behind `run` and `dry_run`; what they share is in training/.
Start at sft.py or ppo/algorithm.py.
"""
