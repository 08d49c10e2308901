"""Work that nobody waits for. Whoever leads does it, and his successor may do any of it again."""
