"""Checksums of data at rest, and the repair of damaged chunks from other copies. All I/O here blocks."""
