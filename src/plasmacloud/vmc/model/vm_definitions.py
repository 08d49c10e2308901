"""The definition of a VM that each replica keeps, and the reports of replicas that the store does not know."""

from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.common.network_model.topology import SecurityGroup
from plasmacloud.vmc.model.records import CloudInit, VmSpec
from plasmacloud.vmc.model.storage_records import Copies

ORPHANS: Final = store_keys.VMC + "orphans/v1/"
"""The prefix of the keys ``SERVER/DISK``, each of which holds an `Orphan`. Storage servers write them."""


class VmDefinition(msgspec.Struct, frozen=True):
    """Everything but the disk that is needed to create a VM again."""

    spec: VmSpec
    seed: CloudInit | None = None
    groups: dict[str, SecurityGroup] = {}


class Orphan(msgspec.Struct, frozen=True, kw_only=True):
    """A replica whose disk has no record. ``copies`` is the last record with which the replica was in sync."""

    server: str
    definition: VmDefinition
    copies: Copies
    generation: int
