"""The storage server of a pool. It creates disks and exports each to one generation of its VM at a time."""
