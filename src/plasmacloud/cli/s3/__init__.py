"""The `plasma s3` commands."""
