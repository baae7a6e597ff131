"""`rlhf STAGE -m`: a run for every combination of values. Start at command.py."""
