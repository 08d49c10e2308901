"""The `plasma network` commands."""
