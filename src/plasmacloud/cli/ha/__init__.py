"""`plasma ha` and `plasma election`."""
