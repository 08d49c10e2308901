"""Serves a pool's images, and keeps a copy of each on every server."""
