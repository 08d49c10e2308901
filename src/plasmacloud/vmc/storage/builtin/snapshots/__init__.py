"""Snapshots of VMs: immutable files that every server with a replica of the disk keeps."""
