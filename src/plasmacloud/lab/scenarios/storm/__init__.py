"""Schedules of random faults for real processes: drawn, written down, carried out, and made shorter."""
