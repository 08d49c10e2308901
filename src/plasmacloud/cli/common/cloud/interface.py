"""The operations that the commands need from a cluster.

A command uses only `Cloud`, so it works both through the API and with direct access to the store. Request-response
operations are declared once, in `operations`. Those below read records, stream data or take several steps, so
`direct.DirectCloud` and `remote.RemoteCloud` implement them separately.
"""

from abc import abstractmethod
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Protocol

from plasmacloud.cli.common.cloud.operations.base import Power, Progress, Say, State
from plasmacloud.cli.common.cloud.operations.cluster import ClusterOperations
from plasmacloud.cli.common.cloud.operations.hosts import HostOperations
from plasmacloud.cli.common.cloud.operations.networks import NetworkOperations
from plasmacloud.cli.common.cloud.operations.pools import PoolOperations
from plasmacloud.cli.common.cloud.operations.snapshots import SnapshotOperations
from plasmacloud.cli.common.cloud.operations.vms import VmOperations
from plasmacloud.vmc.model.inventory import View

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

    from plasmacloud.common.network_model.changes import Change
    from plasmacloud.common.network_model.topology import Topology
    from plasmacloud.operations.api.state import Part
    from plasmacloud.operations.health.snapshot import Snapshot
    from plasmacloud.vmc.model.records import VmSpec
    from plasmacloud.vmc.service.console_location import VmLocation
    from plasmacloud.vmc.service.protection import Protections
    from plasmacloud.vmc.storage.shared.images.volume_io import VolumeSource

__all__ = ["Cloud", "LiveHealth", "LiveState", "Power", "Progress", "Say", "State"]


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


class Cloud(VmOperations, SnapshotOperations, PoolOperations, HostOperations, ClusterOperations, NetworkOperations):
    """A cluster. Names are full names. All methods raise `PlasmaError`.

    A method that returns a `VmSpec` has stored a request; the predicates of `vmc.service.convergence` take that spec.
    """

    @abstractmethod
    def mirror(self, *parts: "Part") -> AbstractAsyncContextManager[LiveState]: ...

    @abstractmethod
    async def protections(self) -> "Protections":
        """Return the visible VMs, with their protection as computed from all VMs."""

    @abstractmethod
    async def snapshot(self) -> "Snapshot | None":
        """Return the state of the whole cluster, or None for a user who sees only some projects."""

    @abstractmethod
    def follow_health(self) -> AbstractAsyncContextManager[LiveHealth]: ...

    @abstractmethod
    async def roll_back(self, vm: str, name: str, within_s: float, tell: Say, *, force: bool, start: bool) -> "VmSpec":
        """Request a rollback and wait for it. Each message of the pool goes to ``tell`` and restarts the timeout."""

    @abstractmethod
    def open_disk(self, vm: str, snapshot: str, disk: str) -> "AbstractAsyncContextManager[tuple[VolumeSource, str]]":
        """Yield a source and the name of the disk in it. Its extents must be read once, in order."""

    @abstractmethod
    async def open_socket(self, vm: str, place: "VmLocation", what: str) -> "ClientConnection":
        """Open a WebSocket such as ``screen`` or ``ports/22``. Raises `NoConsole` if the host does not serve it now."""

    @abstractmethod
    async def change_networks(
        self, edit: "Callable[[Topology], Topology]", *, trial_s: int, dry_run: bool
    ) -> "Change": ...
