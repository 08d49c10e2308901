"""Moves the disks of a stopped VM to another pool. `plan` decides, and `operation` carries the decisions out."""
