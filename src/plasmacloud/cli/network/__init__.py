"""`plasma network`."""
