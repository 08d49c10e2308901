"""FlareDB: time series in regions, each a Raft group.

Samples are a set: of two with one series and time the larger stays, in whichever order they come. So any write may be
repeated, and a query is the union of a tenant's regions. That is why retries, splits, merges, restores and a second
cluster need no protocol of their own.

The modules beside this file and `groups` work without the extra ``flaredb``.
"""
