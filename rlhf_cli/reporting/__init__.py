"""What a run shows and logs: progress, metrics, plots, experiment trackers, model cards and findings on its reward.

`rlhf report` and `rlhf browse`, which show stored runs, are in commands/. Start at metrics.py and display.py.
"""
