"""The built-in generation engine."""
