"""Injects the faults of a schedule into a simulated cluster."""
