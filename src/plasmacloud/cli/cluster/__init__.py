"""`plasma cluster`, `plasma server`, `plasma cluster upgrade-machine` and `plasma pki`."""
