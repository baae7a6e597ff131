"""`rlhf chain`: check several stages of one config together, and then run them in order."""
