"""The background tasks that compute a storage server's checksums and scrub its data."""
