"""The `plasma ha` and `plasma election` commands."""
