"""`plasma up`."""
