"""Replication to a second site: forwarding, comparison, promotion and failback.

The leader of a tenant's first region forwards the whole tenant, over up to eight connections. It follows the Raft logs
of all regions, and keeps its positions in ChainFire. History, and whatever the logs no longer hold after an outage, is
read from the blocks in time order, so forwarding needs no buffer. Samples may be sent twice, and a region merge sends
the merged region again, which raises the lag meanwhile.

Each site reads the epoch of its destination from `/api/v1/site`, and adopts it if it is higher. No incoming request
changes a role, so a token for writing samples cannot demote a site. `/api/v1/site/samples` serves comparisons. Both
routes need `metrics.read`.
"""
