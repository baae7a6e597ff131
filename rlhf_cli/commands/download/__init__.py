"""`rlhf download`."""
