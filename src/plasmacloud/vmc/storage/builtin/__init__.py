"""The built-in pool, which replicates sparse files. ``pyproject.toml`` lists its layers in order.

A *disk* is all of a VM's *volumes*, and its *record* is the `Copies` value in the store. A *mirror* is a primary's
connection to a secondary, with one *link* for each volume. A *moment* is a point-in-time view of a disk. A *stage*
collects a resync's writes, and a *draft* is a file that is not in use yet. A *further drive* is any drive but that of
the data directory. Volumes are divided into *blocks* of 4 KiB, *chunks* of 64 KiB and *regions* of 64 MiB.
"""
