"""What runs on each host of virtual machines.

Two processes. The **keeper** (`keeper.keeper`) is the parent of the QEMU processes and holds the host's lease; it is
small,
and the last to go. The **agent** (`agent.agent`) makes what runs here agree with the store, reports, and serves
consoles; it
may be killed at any time without touching a VM. They talk over a unix socket (`protocol`).
"""
