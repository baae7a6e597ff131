"""Reward models and classifiers as reward sources."""
