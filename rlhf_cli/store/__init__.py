"""A run on disk: its layout, its manifest and status, and which of its files may be deleted. Nothing imports torch."""
