"""The `plasma lab` and `plasma sim` commands."""
