"""Codecs for external sample formats. They do no I/O and raise `BadData` for malformed input."""
