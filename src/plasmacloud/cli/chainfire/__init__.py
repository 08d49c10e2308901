"""The `plasma chainfire` commands."""
