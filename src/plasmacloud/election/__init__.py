"""Leader election on PostgreSQL advisory locks, and on leases of etcd or ChainFire.

::

    candidate = open_backend("postgres://db/app", node_id="n1", election="scheduler", on_change=print)
    async with asyncio.TaskGroup() as group:
        group.create_task(candidate.run())
        ...
        await candidate.stop()

`elector` is the pure state machine. `candidate` executes its decisions through `postgres_session` or `etcd_session`.
Applications use `fencing`: a guarded write is rejected once a newer epoch exists, regardless of any clock.

Each node keeps two PostgreSQL sessions. The lock session only holds a 64-bit advisory lock, derived from the election's
name. The state session raises the epoch and watches who leads.

The kernel of a frozen process still acknowledges packets, so TCP keepalives and `tcp_user_timeout` cannot detect a
frozen leader. Only `idle_session_timeout` does, which is why elections need PostgreSQL 14 or later.

Nodes never cancel a query or use a driver's timeout on their two sessions. Drivers cancel by opening a second
connection and waiting for it, so a partitioned leader would not step down. Instead, the node changes its role, notifies
its process and closes the socket.
"""
