"""The data of an RBD pool: its volumes, snapshots and images."""
