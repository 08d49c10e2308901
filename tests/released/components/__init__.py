"""The components that came after 0.1.0. Each module has `make`, which stores data, and `check`, which opens it."""

COMPONENTS = (
    "store",
    "vms",
    "objects",
    "metrics",
    "identity",
    "backups",
    "machine",
    "evidence",
    "volumes",
    "firmware",
    "chains",
    "catalog",
    "drives",
    "jobs",
    "encryption",
    "records",
)
