"""Requests that both the command line and the HTTP API submit, and the functions that carry them out."""
