"""Output heads: token log-probabilities, scores and divergences, computed without holding all logits."""
