"""Backup jobs: daily backups of selected VMs, which are defined in the store and run by any machine."""
