"""`plasma lab` and `plasma sim`."""
