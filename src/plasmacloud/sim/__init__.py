"""Deterministic simulation of whole clusters in one process, under virtual time, from one seed.

The members run the production code: consensus, log, snapshots, state machine, membership, forwarding, and the transport
with its handshake. Only the clock, network and disk are replaced (through `plasmacloud.chainfire.environment` and the
event loop), and the replacements inject faults. ``docs/contributors/simulator.md`` describes the parts.
"""
