"""The connection and the types that all operations share."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Literal, NamedTuple

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.operations.api.state import ClusterState, Part, with_changes
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader, View
from plasmacloud.vmc.model.records import VmSpec

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.transport import Transport
    from plasmacloud.vmc.service.requests.vm_requests import VmChange

Power = Literal["start", "stop", "restart", "pause", "resume"]
Say = Callable[[str], None]
Progress = Callable[[int, int], None]
"""Receives the bytes that are done and their total. An API server reports no progress for copies inside the cluster."""


class State(NamedTuple):
    """Records of the store. ``complete`` is false for a user who sees only some projects."""

    view: View
    complete: bool = True

    @property
    def inventory(self) -> Inventory:
        return InventoryReader().read(self.view)


class VmResponse(msgspec.Struct):
    """The members that the responses to all requests about a VM have in common."""

    name: str
    uuid: str | None = None
    warnings: list[str] = []


class CloudAccess:
    """Access to a cluster."""

    _api: "Transport"

    async def state(self, *parts: Part, vm: str = "") -> State:
        """Read records of the store. With ``vm``, those of the other VMs may be missing."""
        state = await self._api.get("/v1/state", ClusterState, {"part": parts, "vm": vm})
        return State(with_changes({}, state), state.complete)

    async def inventory(self, vm: str = "") -> Inventory:
        return (await self.state("inventory", vm=vm)).inventory

    async def _stored(self, response: "VmResponse | VmChange", warn: Say | None = None, **requested: bool) -> VmSpec:
        """Return the spec that an API request has written.

        The spec is read afterwards, so ``requested`` restores the fields that a later request may have reversed.
        """
        if warn is not None:
            for warning in response.warnings:
                warn(warning)
        try:
            vm = (await self.inventory(response.name)).vms.get(response.name)
        except PlasmaError as error:
            message = f"the request for {response.name} is stored, but its progress is unknown: {error}"
            raise PlasmaError(message, hint=f"see `plasma vm show {response.name}`") from error
        if vm is None or vm.spec is None or vm.spec.uuid != response.uuid:
            raise PlasmaError(f"{response.name} was deleted during the request")
        return msgspec.structs.replace(vm.spec, **requested)
