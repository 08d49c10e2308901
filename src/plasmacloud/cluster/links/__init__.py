"""The networks between machines: probing them, and routing around a link that has failed.

Servers keep one address each. If the link to that address fails, a host route sends its packets to another address of
the same machine, which Linux accepts on any interface. Connections survive, so no protocol knows about a second link.

`peer` judges the probes of one machine, and `schedule` decides whom to probe; both are pure. `prober` owns the sockets,
`routes` changes the kernel's routes, and `service` connects them to the store.

After an outage of all links, `stall_watch` resets the connections that `stalls` selects, so that none waits for TCP.
"""
