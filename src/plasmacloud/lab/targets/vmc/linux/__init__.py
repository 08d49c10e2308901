"""Scenarios with the Linux guest, on three machines that each run a host, a store member and a storage server."""
