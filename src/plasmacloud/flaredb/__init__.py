"""FlareDB: a time series database whose data is split into regions, each replicated by a Raft group.

A series has one sample for each timestamp: the last one written or, in some tenants, the largest. Every write is
therefore idempotent, and a query is the union of a tenant's regions. This is why retries, splits, restores and a second
cluster need no protocol of their own.

The top-level modules and `groups` work without the ``flaredb`` extra.
"""
