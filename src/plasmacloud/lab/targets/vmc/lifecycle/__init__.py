"""The suite `vm-lifecycle`: power cuts while a guest is installed, extended, snapshotted, rolled back and cloned.

The guest is installed from an ISO under UEFI. Its host, which also has the primary replica, loses power during and
after each step. That makes twelve trials, of which `--trials` selects a random subset. Each boot must find every
acknowledged write, or the moment of its snapshot, on all disks.
"""
