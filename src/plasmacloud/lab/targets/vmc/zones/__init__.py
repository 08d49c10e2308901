"""The VM suites for two rooms and a distant witness."""
