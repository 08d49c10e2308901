"""The components that exist since 0.2.0. Each module has `make`, which stores data, and `check`, which opens it."""

COMPONENTS = ("store", "vms", "objects", "metrics", "identity", "backups", "machine", "evidence")
