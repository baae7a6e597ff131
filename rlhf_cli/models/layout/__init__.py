"""How sequences share a row or span ranks: packing, shared prompts and sequence parallelism."""
