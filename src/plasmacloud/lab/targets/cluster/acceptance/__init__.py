"""Judges the evidence of `plasma lab accept`, and tests that command. `operations.acceptance` carries out its steps."""
