"""Watches the other servers of the pool, and decides which side of a network fault is to blame."""
