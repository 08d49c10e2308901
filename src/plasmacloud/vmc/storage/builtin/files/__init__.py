"""The directories, drives and file formats of a storage server."""
