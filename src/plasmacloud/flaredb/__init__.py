"""FlareDB: a time series database whose data is split into regions, each replicated by a Raft group.

Samples form a set: if two have the same series and timestamp, the larger value wins, whatever their order of arrival.
Every write is therefore idempotent, and a query is the union of a tenant's regions. This is why retries, splits,
merges, restores and a second cluster need no protocol of their own.

The top-level modules and `groups` work without the ``flaredb`` extra.
"""
