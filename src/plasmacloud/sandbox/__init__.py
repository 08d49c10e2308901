"""Unprivileged control over the networks, disks and clocks of processes. Faults are built on it."""
