"""Registries of all targets, scenarios and suites, keyed by name."""
