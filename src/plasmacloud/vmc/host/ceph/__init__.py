"""A host's part in Ceph pools: it runs a server for each, and connects its guests to their RBD images."""
