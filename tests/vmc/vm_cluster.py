"""The simulator's in-memory cluster, under the name by which tests import it."""

from plasmacloud.sim.vms.cluster import Cluster, MemoryStore

__all__ = ["Cluster", "MemoryStore"]
