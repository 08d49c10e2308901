"""`plasma s3`."""
