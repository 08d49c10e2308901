"""`plasma flaredb`."""
