"""The network topology in the store, shared by PlasmaVMC and PrismNet.

All modifications go through `changes`. This package does not depend on OVN; `plasmacloud.prismnet` applies the topology
to OVN.
"""
