"""The lab: starts real clusters, injects faults under load, and derives a verdict from the recorded evidence."""
