"""The streaming and multi-step operations as requests to the API."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Mapping
from typing import TYPE_CHECKING, Final

import aiohttp
from websockets.asyncio.client import ClientConnection

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common.cloud.api_connection import ANSWER_S, ApiConnection, ApiRefused
from plasmacloud.cli.common.cloud.api_mirror import ApiHealth, ApiMirror
from plasmacloud.cli.common.cloud.interface import Cloud, LiveHealth, Say, State
from plasmacloud.cli.common.cloud.operations.base import VmResponse
from plasmacloud.client.errors import Unavailable
from plasmacloud.common.authorization.api_paths import at
from plasmacloud.common.network_model.changes import Change
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.operations.api.state import ClusterState, Part, with_changes
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader, Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation
from plasmacloud.vmc.service.protection import Protection, Protections
from plasmacloud.vmc.service.snapshots.rollback import RollbackPending
from plasmacloud.vmc.storage.shared.images.volume_io import VolumeSource

if TYPE_CHECKING:
    from plasmacloud.operations.health.snapshot import Snapshot

_EDIT_ATTEMPTS: Final = 10


class _ReportedProtections(Protections):
    """The protection of VMs as the server has computed it, including from VMs that the user does not see."""

    def __init__(self, inventory: Inventory, reported: Mapping[str, Protection]) -> None:
        super().__init__(inventory)
        self._reported = reported

    def of(self, vm: Vm) -> Protection | None:
        return self._reported.get(vm.name)


class _Download:
    """A disk that arrives as one stream, in the form of a `VolumeSource` with the single volume ""."""

    incremental: frozenset[str] = frozenset()

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.sizes = {"": response.content_length or 0}
        self._content = response.content
        self._position = 0

    async def extents(self, volume: str, *, changed: bool = False) -> list[tuple[int, int]]:
        return [(0, self.sizes[volume])]

    async def read(self, volume: str, offset: int, length: int) -> bytes:
        assert offset == self._position, "a download is read in order"
        try:
            async with asyncio.timeout(ANSWER_S):
                data = await self._content.readexactly(length)
        except (TimeoutError, asyncio.IncompleteReadError, aiohttp.ClientError):
            raise Unavailable("the download of the disk was interrupted", hint="run the command again") from None
        self._position += length
        return data


class RemoteCloud(Cloud):
    """A cluster of which the user can reach only the API."""

    _api: ApiConnection

    def __init__(self, api: ApiConnection) -> None:
        self._api = api

    async def state(self, *parts: Part) -> State:
        state = await self._api.get("/v1/state", ClusterState, {"part": parts})
        return State(with_changes({}, state), state.complete)

    def mirror(self, *parts: Part) -> contextlib.AbstractAsyncContextManager[ApiMirror]:
        return ApiMirror(self._api, parts).opened()

    async def protections(self) -> Protections:
        state = await self._api.get("/v1/state", ClusterState, {"protections": True})
        return _ReportedProtections(InventoryReader().read(with_changes({}, state)), state.protections)

    async def snapshot(self) -> "Snapshot | None":
        from plasmacloud.operations.health.snapshot import SnapshotReader

        state = await self._api.get("/v1/state", ClusterState, {"part": "health"})
        return SnapshotReader().read(with_changes({}, state), state.store, time.time_ns()) if state.complete else None

    @contextlib.asynccontextmanager
    async def follow_health(self) -> AsyncIterator[LiveHealth]:
        async with self.mirror("health") as mirror:
            yield ApiHealth(mirror)

    async def roll_back(self, vm: str, name: str, within_s: float, tell: Say, *, force: bool, start: bool) -> VmSpec:
        path = at("vms", vm, "snapshots", name, "rollback")
        ordered = await self._stored(
            await self._api.call("POST", path, VmResponse, query={"force": force, "start": start})
        )
        reader, told, deadline_s = InventoryReader(), {""}, time.monotonic() + within_s
        async with self.mirror("inventory") as mirror:
            while True:
                revision, now = mirror.revision, reader.read(mirror.view).vms.get(vm)
                if now is None or now.spec is None or now.spec.uuid != ordered.uuid:
                    raise PlasmaError(f"{vm} was deleted during the rollback")
                if not ordered.rollback or now.spec.rollback != ordered.rollback:  # The pool has withdrawn the request.
                    return ordered
                if (message := now.export.problem if now.export else "") not in told:
                    told.add(message)
                    deadline_s = time.monotonic() + within_s
                    tell(message)
                if time.monotonic() >= deadline_s:
                    raise RollbackPending(
                        f"the rollback of {vm} has made no progress for {format_duration(within_s)}",
                        hint=f"it continues, and the VM cannot start before it ends; see `plasma vm show {vm}`",
                    )
                await mirror.changed(revision, deadline_s - time.monotonic())

    @contextlib.asynccontextmanager
    async def open_disk(self, vm: str, snapshot: str, disk: str) -> AsyncIterator[tuple[VolumeSource, str]]:
        async with self._api.stream(at("vms", vm, "disks", disk, "content"), {"snapshot": snapshot}) as response:
            yield _Download(response), ""

    async def open_socket(self, vm: str, place: VmLocation, what: str) -> ClientConnection:
        try:
            return await self._api.open_socket(f"{at('vms', vm)}/{what}")
        except ApiRefused as refused:
            if refused.kind in ("conflict", "not-found"):
                raise NoConsole(str(refused), hint=refused.hint) from None
            raise

    async def change_networks(self, edit: Callable[[Topology], Topology], *, trial_s: int, dry_run: bool) -> Change:
        from plasmacloud.operations.api.networks import EDIT_CONFLICT, edit_between

        attempts_left, query = _EDIT_ATTEMPTS, {"trial": trial_s, "dry_run": dry_run}
        while True:
            before = NetworkState((await self.state("networks")).view).topology
            try:
                body = edit_between(before, edit(before))
                return await self._api.call("POST", "/v1/topology/edits", Change, body, query=query, repeatable=dry_run)
            except ApiRefused as refused:
                if refused.kind != EDIT_CONFLICT or not (attempts_left := attempts_left - 1):
                    raise
