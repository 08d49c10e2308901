"""What the cluster must contain and may do. This package performs no I/O and shares no code with the services."""
