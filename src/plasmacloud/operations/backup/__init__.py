"""Backups, each restored for a trial: as files in a folder or in S3, with what is known of each beside it."""
