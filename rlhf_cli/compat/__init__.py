"""Code that exists only to read what earlier releases stored. See docs/reference/upgrading.md."""
