"""Runs the fault schedule of a storm again, and shrinks one that fails."""
