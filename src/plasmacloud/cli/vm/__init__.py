"""`plasma vm` and `plasma task`."""
