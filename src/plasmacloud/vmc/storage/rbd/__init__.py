"""Pools whose disks are RBD images in an existing Ceph cluster. `fence` has the safety argument."""
