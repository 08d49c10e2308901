"""The `plasma pool` and `plasma image` commands."""
