"""`plasma status`, `plasma top`, `plasma doctor`, `plasma notify` and `plasma console`."""
