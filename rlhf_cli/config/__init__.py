"""Turn a command line and its YAML files into a stage's checked config, with Hydra.

It owns overrides, recipes, the checks before a start and the hints for wrong keys; the options themselves are in
options/. Start at compose.py.
"""
