"""The lists of all targets, scenarios and suites, by name."""
