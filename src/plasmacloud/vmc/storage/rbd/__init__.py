"""Pools whose disks are RBD images in an existing Ceph cluster. `shared.ceph.fence` has the safety argument."""
