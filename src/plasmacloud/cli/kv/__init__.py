"""The `plasma kv` and `plasma lock` commands."""
