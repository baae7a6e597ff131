"""What the stages share: the two loops, a run's session, and the plans of its GPU memory and disk space.

Start at supervised/loop.py for a fixed dataset, and at rl/loop.py for generated responses. run/ has the session with
its data, model and checkpoints, and plan/ the dry runs and memory plans.
"""
