"""Training on generated responses: what PPO, GRPO and RAFT share."""
