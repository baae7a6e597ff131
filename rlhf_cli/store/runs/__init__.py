"""Open a stored run, and decide what a command does with it. Start at `StoredRun.open` and `plan_start`.

This is the upper half of the store: it compares data, models and code, whose readers use the lower half.
"""
