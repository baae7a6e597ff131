"""Each stage's own algorithm, from `sft`, `rm` and `ppo` to `evaluate`, `export` and `annotate`.

A stage has the functions `run` and `dry_run`, and imports no other stage; what stages share is in training/. Start at
sft.py or ppo/algorithm.py.
"""
