"""The systems under test, one subpackage each."""
