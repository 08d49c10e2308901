"""Scenarios in which the members of a cluster change: formation, joins, recovery and upgrades."""
