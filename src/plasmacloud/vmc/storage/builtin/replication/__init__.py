"""Replicates disks between the storage servers of a pool."""
