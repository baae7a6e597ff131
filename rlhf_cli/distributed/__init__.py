"""What runs on several ranks: collectives, DeepSpeed ZeRO, sharded models and the sharded state in checkpoints.

It is the only package that imports DeepSpeed, and has the probes by which the ranks agree on row layouts.
Start at ranks.py and engine.py.
"""
