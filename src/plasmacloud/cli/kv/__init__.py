"""`plasma kv` and `plasma lock`."""
