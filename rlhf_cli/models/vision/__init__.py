"""Images as model inputs: processors, features and positions."""
