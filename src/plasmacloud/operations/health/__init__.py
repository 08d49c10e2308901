"""Assesses the health of a cloud for `plasma status`, `plasma doctor` and the console."""
