"""Replaying the fault schedule of a storm, and shrinking a failing schedule."""
