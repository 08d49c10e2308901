"""Storms: schedules of random faults for real processes, with their generation, file format and execution."""
