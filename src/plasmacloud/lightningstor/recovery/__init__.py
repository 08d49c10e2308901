"""Recovery of the metadata: keeps the disks' copy of the catalog current, detects a lost store, and rebuilds it."""
