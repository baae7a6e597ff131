"""Memory estimates from a model's config, without its weights."""
