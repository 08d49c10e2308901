"""`plasma backup`."""
