"""The streaming and multi-step operations with direct access to the store, the storage servers and the hosts.

Modules that only few commands need are imported where they are used, so that the other commands start quickly.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING

from plasmacloud.cli.common.cloud.interface import Cloud, LiveHealth, LiveState, Say, State
from plasmacloud.operations.api.state import Part, prefixes_of
from plasmacloud.operations.api.state_reader import read_parts
from plasmacloud.vmc.service.console_location import VmLocation
from plasmacloud.vmc.service.protection import Protections, read_protections

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client
    from plasmacloud.common.network_model.changes import Change
    from plasmacloud.common.network_model.topology import Topology
    from plasmacloud.operations.health.snapshot import Snapshot
    from plasmacloud.vmc.model.records import VmSpec
    from plasmacloud.vmc.storage.shared.images.volume_io import VolumeSource


class DirectCloud(Cloud):
    """A cluster whose store the user can reach. ``tls`` is presented to storage servers and hosts."""

    def __init__(self, client: "Client", tls: "TlsFiles | None") -> None:
        self._client = client
        self._tls = tls

    async def state(self, *parts: Part) -> State:
        return State((await read_parts(self._client, parts))[0])

    def mirror(self, *parts: Part) -> AbstractAsyncContextManager[LiveState]:
        return self._client.mirror(prefixes_of(parts))

    async def protections(self) -> Protections:
        return await read_protections(self._client)

    async def snapshot(self) -> "Snapshot":
        from plasmacloud.operations.health.snapshot_watcher import read_snapshot

        return await read_snapshot(self._client)

    def follow_health(self) -> AbstractAsyncContextManager[LiveHealth]:
        from plasmacloud.operations.health.snapshot_watcher import follow

        return follow(self._client)

    async def roll_back(self, vm: str, name: str, within_s: float, tell: Say, *, force: bool, start: bool) -> "VmSpec":
        from plasmacloud.vmc.service.snapshots.rollback import await_rollback, request_rollback

        ordered = await request_rollback(self._client, vm, name, self._tls, force=force, start=start)
        await await_rollback(self._client, ordered, within_s, tell)
        return ordered

    def open_disk(self, vm: str, snapshot: str, disk: str) -> "AbstractAsyncContextManager[tuple[VolumeSource, str]]":
        from plasmacloud.vmc.service.snapshots.copies import open_volume

        return open_volume(self._client, vm, self._tls, snapshot=snapshot, disk=disk)

    async def open_socket(self, vm: str, place: VmLocation, what: str) -> "ClientConnection":
        from plasmacloud.vmc.service.host_connection import connect_to_host

        return await connect_to_host(place, f"/v1/vms/{vm}/{what}", self._tls)

    async def change_networks(self, edit: "Callable[[Topology], Topology]", *, trial_s: int, dry_run: bool) -> "Change":
        from plasmacloud.common.network_model.changes import change

        return await change(self._client, edit, trial_s=trial_s, dry_run=dry_run)
