"""Runs the real VM plane in one process under a seed. See docs/contributors/simulator.md."""
