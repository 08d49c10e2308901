"""The operations of a cluster storm. Importing this package registers them all in `OPERATIONS`."""

from plasmacloud.lab.targets.cluster.storm.operations import (
    backups,
    copies,
    devices,
    drives,
    identities,
    instances,
    live_restores,
    machines,
    metrics,
    networks,
    pools,
    recovery,
    sites,
    trash,
    vms,
)
from plasmacloud.lab.targets.cluster.storm.operations.registry import OPERATIONS

__all__ = [
    "OPERATIONS",
    "backups",
    "copies",
    "devices",
    "drives",
    "identities",
    "instances",
    "live_restores",
    "machines",
    "metrics",
    "networks",
    "pools",
    "recovery",
    "sites",
    "trash",
    "vms",
]
