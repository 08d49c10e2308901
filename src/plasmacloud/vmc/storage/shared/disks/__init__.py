"""The rules for the records of disks and snapshots, which are the interface of a pool."""
