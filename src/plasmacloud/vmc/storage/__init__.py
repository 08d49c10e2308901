"""The pools that store VM disks: `builtin` and `rbd` are the two implementations, and `shared` is what both use."""
