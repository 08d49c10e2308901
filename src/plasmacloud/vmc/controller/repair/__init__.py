"""Placement repair: `layout` rates where VMs run, `planner` finds a better place, and `scheduler` moves them."""
