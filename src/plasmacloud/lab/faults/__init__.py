"""Faults: each applies one failure to a cluster and records proof that it took effect."""
