"""`plasma pool` and `plasma image`."""
