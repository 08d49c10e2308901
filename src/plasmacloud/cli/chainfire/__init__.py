"""`plasma chainfire`."""
