"""Backups to a folder or to S3, each verified by a test restore and stored with a metadata file."""
