"""The PrismNet suites: real OVN on three machines, continuous traffic, and a new rule right after each fault.

The guests send packets to each other and to the outside. A fault hits the active process or the leader, and a fault of
the data network hits the gateway. The migration uses a Linux guest with direct, floating and balanced TCP connections.
"""
