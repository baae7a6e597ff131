"""Open a stored run, and decide what a command does with it. Start at `StoredRun.open` and `plan_start`.

It compares data, models and code, so it stands above their readers, which use store/.
"""
