"""Leader election on PostgreSQL advisory locks, and on leases of etcd or ChainFire.

::

    candidate = open_backend("postgres://db/app", node_id="n1", election="scheduler", on_change=print)
    async with asyncio.TaskGroup() as group:
        group.create_task(candidate.run())
        ...
        await candidate.stop()

`elector` is the pure state machine. `candidate` executes its decisions through `postgres_session` or `etcd_session`.
Applications use `fencing`: a guarded write is rejected once a newer epoch exists, regardless of any clock.
"""
