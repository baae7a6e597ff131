"""Runs on disk: their layout, manifest, status and inputs, whether a command resumes one, and what may be deleted.

It also tells which model or adapter is at a path, and never imports torch. Start at runs/stored_run.py and layout.py.
"""
