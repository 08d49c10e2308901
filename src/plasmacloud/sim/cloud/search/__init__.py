"""The search for failures: plans, their runs, campaigns over many seeds, and the reduction of a failing plan."""
