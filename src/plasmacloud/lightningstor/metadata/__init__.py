"""Buckets, versions and uploads in the store. Every read is linearizable, every change one transaction."""
