"""Planned downtime of one machine: upgrades and failover drills."""
