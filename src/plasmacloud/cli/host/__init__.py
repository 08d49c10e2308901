"""The `plasma host` commands."""
