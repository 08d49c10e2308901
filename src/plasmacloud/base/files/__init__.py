"""Helpers for files and directories: durable writes, sparse files, free space and text encodings."""
