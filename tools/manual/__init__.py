"""Builds the manual for the site and the package, from docs/ and from the code."""
