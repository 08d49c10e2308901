"""Replication to a second site: forwarding, comparison, promotion and failback."""
