"""The storage server's main process: its lease, its records and its control loop."""
