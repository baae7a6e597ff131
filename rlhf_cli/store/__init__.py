"""Runs on disk: their layout, manifest and status, and what may be deleted.

It also tells which model or adapter is at a path, and never imports torch. Start at layout.py.
"""
