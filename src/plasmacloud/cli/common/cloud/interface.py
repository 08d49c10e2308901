"""The operations that the commands need from a cluster.

Every change and every read of records is an API request. Only the abstract methods below, which open streams, differ
between `direct.DirectCloud` and `remote.RemoteCloud`.
"""

import contextlib
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Protocol

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common.cloud.operations.base import Say, VmResponse
from plasmacloud.cli.common.cloud.operations.cluster import ClusterOperations
from plasmacloud.cli.common.cloud.operations.hosts import HostOperations
from plasmacloud.cli.common.cloud.operations.networks import NetworkOperations
from plasmacloud.cli.common.cloud.operations.snapshots import SnapshotOperations
from plasmacloud.cli.common.cloud.operations.vms import VmOperations
from plasmacloud.cli.common.cloud.transport import COPY_S
from plasmacloud.identity.api_paths import at
from plasmacloud.operations.api.state import ClusterState, Part, with_changes
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader, View, Vm
from plasmacloud.vmc.service.protection import Protection, Protections

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

    from plasmacloud.operations.health.overview import Overview
    from plasmacloud.operations.health.snapshot import Snapshot
    from plasmacloud.vmc.model.records import VmSpec
    from plasmacloud.vmc.service.console_location import VmLocation
    from plasmacloud.vmc.storage.shared.images.volume_io import ExportSource


class LiveState(Protocol):
    """Records that are kept up to date, as by `plasmacloud.client.Mirror`."""

    @property
    def view(self) -> View: ...

    @property
    def revision(self) -> int: ...

    async def changed(self, after_revision: int, timeout: float | None = None) -> bool:
        """Wait for a change after ``after_revision``. Return False on timeout."""


class LiveHealth(Protocol):
    """Snapshots that are kept up to date, as by `plasmacloud.operations.health.snapshot_watcher.SnapshotWatcher`."""

    @property
    def age_s(self) -> float: ...

    def current(self) -> "Snapshot": ...

    async def changed(self, timeout_s: float) -> bool:
        """Wait for a change since the last `current`. Return False on timeout."""


class _ReportedProtections(Protections):
    """The protection of VMs as the server has computed it, including from VMs that the user does not see."""

    def __init__(self, inventory: Inventory, reported: Mapping[str, Protection]) -> None:
        super().__init__(inventory)
        self._reported = reported

    def of(self, vm: Vm) -> Protection | None:
        return self._reported.get(vm.name)


def _snapshot_in(state: ClusterState) -> "Snapshot | None":
    from plasmacloud.operations.health.snapshot import SnapshotReader

    return SnapshotReader().read(with_changes({}, state), state.store, time.time_ns()) if state.complete else None


class Cloud(VmOperations, SnapshotOperations, HostOperations, ClusterOperations, NetworkOperations, ABC):
    """A cluster. Names are full names. All methods raise `PlasmaError`.

    A method that returns a `VmSpec` has stored a request; the predicates of `vmc.service.convergence` take that spec.
    """

    @abstractmethod
    def mirror(self, *parts: Part, vm: str = "") -> AbstractAsyncContextManager[LiveState]:
        """Follow the records that `state` reads."""

    async def protections(self, vm: str = "", *, alone: bool = False) -> Protections:
        """Return the visible VMs, or ``vm`` ``alone``, with the protection of ``vm`` or of each."""
        query = {"part": ["inventory"], "protections": True, "protection_of": vm, "vm": vm if alone else ""}
        state = await self._api.get("/v1/state", ClusterState, query)
        return _ReportedProtections(InventoryReader().read(with_changes({}, state)), state.protections)

    async def snapshot(self) -> "Snapshot | None":
        """Return the state of the whole cluster, or None for a user who sees only some projects."""
        return _snapshot_in(await self._api.get("/v1/state", ClusterState, {"part": ["health"]}))

    async def overview(self) -> "Overview | None":
        """Return the assessment of the whole cluster, or None for a user who sees only some projects."""
        from plasmacloud.operations.health.overview import Overview, build_overview

        state = await self._api.get("/v1/state", ClusterState, {"part": ["health"], "assessed": True})
        with contextlib.suppress(msgspec.MsgspecError):  # There is none, or it is in the format of another release.
            return msgspec.json.decode(state.overview, type=Overview)
        snapshot = await self.snapshot() if state.overview else _snapshot_in(state)
        return None if snapshot is None else build_overview(snapshot)

    async def diagnosis(self, after: PlasmaError | None = None) -> "Overview | None":
        """Return the `overview` with what the machines see. ``after`` the store has failed, ask only them."""
        from plasmacloud.operations.health.diagnosis import needs_survey, without_store

        if after is not None and after.exit_code != ExitCode.UNAVAILABLE:
            return None
        now = without_store(time.time_ns()) if after else await self.overview()
        if now is not None and needs_survey(now):
            now = await self.ask_machines(now)
        return None if now is None or (after and not now.machines) else now

    async def ask_machines(self, now: "Overview") -> "Overview":
        """Return an overview with what the machines see. A silent machine delays this by seconds."""
        from plasmacloud.cluster.checks.survey import Survey
        from plasmacloud.operations.health.diagnosis import diagnose

        with contextlib.suppress(PlasmaError):  # The user may not know this, or the server is too old.
            return diagnose(now, await self._api.get("/v1/status/survey", Survey))
        return now

    @abstractmethod
    def follow_health(self) -> AbstractAsyncContextManager[LiveHealth]: ...

    @abstractmethod
    async def locate(self, vm: str, *, last: bool = False) -> "VmLocation": ...

    @abstractmethod
    def open_disk(self, vm: str, snapshot: str, disk: str) -> "AbstractAsyncContextManager[tuple[ExportSource, str]]":
        """Yield a source and the name of the disk in it. Its extents must be read once, in order."""

    @abstractmethod
    async def open_socket(self, vm: str, place: "VmLocation", what: str) -> "ClientConnection":
        """Open a WebSocket such as ``screen`` or ``ports/22``. Raises `NoConsole` if the host does not serve it now."""

    async def roll_back(
        self, vm: str, name: str, within_s: float, tell: Say, *, force: bool, start: bool, no_undo: bool = False
    ) -> "VmSpec":
        """Request a rollback and wait for it. Each message of the pool goes to ``tell`` and restarts the timeout."""
        from plasmacloud.vmc.service.snapshots.rollback import RollbackPending

        path = at("vms", vm, "snapshots", name, "rollback")
        ordered = await self._stored(
            await self._api.call(
                "POST", path, VmResponse, query={"force": force, "start": start, "no_undo": no_undo}, within_s=COPY_S
            )
        )
        reader, told, deadline_s = InventoryReader(), {""}, time.monotonic() + within_s
        async with self.mirror("inventory", vm=vm) as mirror:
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
