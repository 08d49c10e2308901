"""Verifies snapshots and images, and repairs their damaged chunks from other servers. All I/O here blocks."""
