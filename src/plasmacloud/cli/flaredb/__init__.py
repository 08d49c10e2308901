"""The `plasma flaredb` commands."""
