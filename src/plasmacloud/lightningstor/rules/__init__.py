"""Parsing and evaluation of bucket and key configuration documents, without I/O. Invalid ones raise `S3Error`."""
