"""Collects the parts of a VM's definition from the store, without reading them on every call."""

import time
from typing import Final

from plasmacloud.client import Client
from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.common.network_model.records import TOPOLOGY
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.vmc.model.cloud_init import stored_seed
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.vm_definitions import VmDefinition

REREAD_S: Final = 30.0
"""How often the unwatched records about definitions are read again."""


class DefinitionReader:
    def __init__(self, client: Client) -> None:
        self._client = client
        self._topology, self._topology_due = Topology(), 0.0

    async def read(self, spec: VmSpec, saved: VmDefinition | None) -> VmDefinition:
        """Return the successor of ``saved``. Unless the spec has changed, its groups may be `REREAD_S` old."""
        if is_on_ovn(spec.segment) and (saved is None or saved.spec != spec or time.monotonic() >= self._topology_due):
            self._topology = (await read_state(self._client, TOPOLOGY)).confirmed
            self._topology_due = time.monotonic() + REREAD_S
        seed = saved.seed if saved is not None and saved.spec.cloud_init == spec.cloud_init else None
        if spec.cloud_init and seed is None:
            seed = await stored_seed(self._client, spec)
        return VmDefinition(spec, seed, self._topology.groups_of(spec.name) if is_on_ovn(spec.segment) else {})
