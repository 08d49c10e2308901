"""Targets for a user's own service. A target file says how to start it, write, read and find its leader.

The lab provides everything else: faults, load, evidence and checks.
"""
