"""Judges the evidence of `plasma lab accept`, and tests that command. `acceptance` carries out its steps."""
