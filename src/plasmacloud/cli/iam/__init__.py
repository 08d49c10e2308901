"""`plasma iam`, `plasma token`, `plasma audit` and the login commands."""
