"""The two processes that run on each VM host.

The **keeper** (`keeper.keeper`) is the parent of the QEMU processes and holds the host's lease; it is small, and the
last to exit. The **agent** (`agent.agent`) reconciles the guests with the store, reports their state and serves
consoles; it can be killed at any time without affecting a VM. They communicate over a Unix socket (`protocol`).
"""
