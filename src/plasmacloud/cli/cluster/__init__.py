"""`plasma cluster`, `plasma server`, `plasma upgrade` and `plasma pki`."""
