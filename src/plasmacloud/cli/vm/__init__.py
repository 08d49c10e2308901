"""The `plasma vm` and `plasma task` commands."""
