"""Shifting the wall clock of individual processes without affecting the rest of the machine."""
