"""Replication of buckets to a second site, with comparison, promotion and failback."""
