"""The parts of scaling.py. Start at cases.py."""
