"""`plasma host`."""
