"""The bytes of objects: written, read, checked and healed."""
