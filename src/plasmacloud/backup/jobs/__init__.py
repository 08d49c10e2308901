"""Backup jobs: scheduled backups, which are defined in the store and run by any machine."""
