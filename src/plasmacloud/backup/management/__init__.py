"""Lists, deletes and copies stored backups. None of this needs their key."""
