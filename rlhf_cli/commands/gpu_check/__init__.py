"""`rlhf check-gpu`: short runs of random models on this node, which measure its speed and check its results."""
