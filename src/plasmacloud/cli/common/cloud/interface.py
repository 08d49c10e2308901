"""The operations that the commands need from a cluster.

`direct.DirectCloud` calls the service layer in this process. `remote.RemoteCloud` sends each operation to the API,
whose route calls the same function. A command has nothing but this interface, so it works in both ways.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol

from plasmacloud.vmc.model.inventory import Inventory, InventoryReader, View

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

    from plasmacloud.common.network_model.changes import Change
    from plasmacloud.common.network_model.topology import Topology
    from plasmacloud.operations.api.networks import PacketTrace
    from plasmacloud.operations.api.state import Part
    from plasmacloud.operations.api.status import StatusReport
    from plasmacloud.operations.health.advice import Advice
    from plasmacloud.operations.health.snapshot import Snapshot
    from plasmacloud.vmc.model.configuration import WantedNic
    from plasmacloud.vmc.model.records import VmSpec
    from plasmacloud.vmc.model.scrubs import ScrubRequest
    from plasmacloud.vmc.service.apply import Step
    from plasmacloud.vmc.service.console_location import VmLocation
    from plasmacloud.vmc.service.host_details import HostDetails
    from plasmacloud.vmc.service.host_status import HostStatus
    from plasmacloud.vmc.service.projects.limits import LimitsChange, ProjectQuota
    from plasmacloud.vmc.service.protection import Protections
    from plasmacloud.vmc.service.requests.image_requests import ImageUpload, ListedImage, UploadedImages
    from plasmacloud.vmc.service.requests.pool_requests import DriveDrain, OrphanedDisk, RebalancePlan
    from plasmacloud.vmc.service.requests.vm_requests import DiskPatch, NewDisk, NewVm, VmChange, VmPatch
    from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus
    from plasmacloud.vmc.service.tasks import Task
    from plasmacloud.vmc.service.vm_devices import DiskAnswer
    from plasmacloud.vmc.service.what_if import Outlook
    from plasmacloud.vmc.storage.images.protocol import ImageInfo
    from plasmacloud.vmc.storage.images.volume_io import VolumeSource

Power = Literal["start", "stop", "restart", "pause", "resume"]
Say = Callable[[str], None]
Progress = Callable[[int, int], None]
"""Receives the bytes that are done and their total. The API reports no progress for copies inside the cluster."""


class State(NamedTuple):
    """Records of the store. ``complete`` is false for a user who sees only some projects."""

    view: View
    complete: bool = True

    @property
    def inventory(self) -> Inventory:
        return InventoryReader().read(self.view)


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


class Cloud(ABC):
    """A cluster. Names are full names. All methods raise `PlasmaError`.

    A method that returns a `VmSpec` has stored a request; the predicates of `vmc.service.convergence` take that spec.
    """

    # State

    @abstractmethod
    async def state(self, *parts: "Part") -> State: ...

    @abstractmethod
    def mirror(self, *parts: "Part") -> AbstractAsyncContextManager[LiveState]: ...

    async def inventory(self) -> Inventory:
        return (await self.state("inventory")).inventory

    @abstractmethod
    async def protections(self) -> "Protections":
        """Return the visible VMs, with their protection as computed from all VMs."""

    @abstractmethod
    async def snapshot(self) -> "Snapshot | None":
        """Return the state of the whole cluster, or None for a user who sees only some projects."""

    @abstractmethod
    def follow_health(self) -> AbstractAsyncContextManager[LiveHealth]: ...

    @abstractmethod
    async def status(self) -> "StatusReport": ...

    @abstractmethod
    async def doctor(self) -> "list[Advice]": ...

    # VMs

    @abstractmethod
    async def import_vm(self, name: str, stream: AsyncIterator[bytes], *, dry_run: bool) -> "VmChange":
        """Create a stopped VM from a stream of `vmc.service.importing.transfer`."""

    @abstractmethod
    async def launch(self, new: "NewVm", warn: Say) -> "VmSpec": ...

    @abstractmethod
    async def power(
        self, vm: str, action: Power, *, force: bool = False, shutdown_timeout_s: float = 0.0
    ) -> "VmSpec": ...

    @abstractmethod
    async def delete(self, vm: str, *, force: bool) -> "VmSpec": ...

    @abstractmethod
    async def rename(self, vm: str, name: str) -> None: ...

    @abstractmethod
    async def migrate(self, vm: str, to: str, *, with_disk: bool = False) -> "VmSpec": ...

    @abstractmethod
    async def cancel_migration(self, vm: str) -> "VmSpec": ...

    @abstractmethod
    async def patch(self, vm: str, patch: "VmPatch", warn: Say) -> "VmSpec": ...

    @abstractmethod
    async def check_steps(self, steps: "list[Step]", warn: Say) -> None:
        """Refuse all steps of `plasma vm apply` if the cluster would refuse one."""

    @abstractmethod
    async def apply_step(self, step: "Step") -> None: ...

    # Devices

    @abstractmethod
    async def disks(self, vm: str) -> "list[DiskAnswer]": ...

    @abstractmethod
    async def add_disk(self, vm: str, new: "NewDisk", warn: Say) -> "tuple[VmSpec, str]":
        """Add a disk, and also return its name."""

    @abstractmethod
    async def patch_disk(self, vm: str, disk: str, patch: "DiskPatch", warn: Say) -> "VmSpec": ...

    @abstractmethod
    async def delete_disk(self, vm: str, disk: str) -> None: ...

    @abstractmethod
    async def add_nic(self, vm: str, nic: "WantedNic") -> "tuple[VmSpec, str]":
        """Add a NIC, and also return its name."""

    @abstractmethod
    async def remove_nic(self, vm: str, nic: str) -> "VmSpec": ...

    # Snapshots and copies

    @abstractmethod
    async def snapshots(self, vm: str) -> "list[SnapshotStatus]": ...

    @abstractmethod
    async def create_snapshot(self, vm: str, name: str, description: str, progress: Progress) -> "SnapshotStatus": ...

    @abstractmethod
    async def delete_snapshot(self, vm: str, name: str) -> None: ...

    @abstractmethod
    async def roll_back(self, vm: str, name: str, within_s: float, tell: Say, *, force: bool, start: bool) -> "VmSpec":
        """Request a rollback and wait for it. Each message of the pool goes to ``tell`` and restarts the timeout."""

    @abstractmethod
    async def clone(
        self, vm: str, name: str, snapshot: str, warn: Say, progress: Progress, *, running: bool
    ) -> "VmSpec": ...

    @abstractmethod
    async def save_image(
        self, vm: str, name: str, snapshot: str, disk: str, progress: Progress, *, replace: bool
    ) -> "tuple[str, ImageInfo]":
        """Make an image of a disk, and return its pool and its description."""

    @abstractmethod
    def open_disk(self, vm: str, snapshot: str, disk: str) -> "AbstractAsyncContextManager[tuple[VolumeSource, str]]":
        """Yield a source and the name of the disk in it. Its extents must be read once, in order."""

    # Consoles

    @abstractmethod
    async def locate(self, vm: str, *, last: bool = False) -> "VmLocation": ...

    @abstractmethod
    async def open_socket(self, vm: str, place: "VmLocation", what: str) -> "ClientConnection":
        """Open a WebSocket such as ``screen`` or ``ports/22``. Raises `NoConsole` if the host does not serve it now."""

    # Images and pools

    @abstractmethod
    async def images(self, pool: str) -> "list[ListedImage]": ...

    @abstractmethod
    async def upload_image(self, upload: "ImageUpload", data: AsyncIterator[bytes]) -> "UploadedImages": ...

    @abstractmethod
    async def delete_image(self, name: str, pool: str, *, force: bool) -> None: ...

    @abstractmethod
    async def scrub(self, pool: str, *, cancel: bool) -> "ScrubRequest": ...

    @abstractmethod
    async def drain_drive(self, request: "DriveDrain") -> "DriveDrain": ...

    @abstractmethod
    async def rebalance(self, pool: str, *, dry_run: bool) -> "RebalancePlan": ...

    @abstractmethod
    async def promote(self, vm: str, server: str, *, accept_data_loss: bool) -> str:
        """Promote an outdated replica, or only check that it is possible. Return its server."""

    @abstractmethod
    async def orphans(self) -> "list[OrphanedDisk]": ...

    @abstractmethod
    async def adopt(self, disk: str, name: str) -> "OrphanedDisk":
        """Recreate the VM of a disk that the store does not know."""

    # Hosts and tasks

    @abstractmethod
    async def hosts(self) -> "list[HostStatus]": ...

    @abstractmethod
    async def host(self, name: str) -> "HostDetails": ...

    @abstractmethod
    async def what_if(self, host: str | None) -> "Outlook": ...

    @abstractmethod
    async def drain(self, host: str, reason: str, *, keep_disks: bool) -> None: ...

    @abstractmethod
    async def undrain(self, host: str) -> bool:
        """Let a host accept VMs again. Return whether it was drained."""

    @abstractmethod
    async def evacuated_vms(self, host: str) -> tuple[str, ...]: ...

    @abstractmethod
    async def confirm_dead(self, host: str, operator: str, reason: str) -> str:
        """Declare a host dead. Return the recorded operator, which through the API is the user who is logged in."""

    @abstractmethod
    async def remove_host(self, host: str) -> None: ...

    @abstractmethod
    async def quotas(self) -> "list[ProjectQuota]": ...

    @abstractmethod
    async def quota(self, project: str) -> "ProjectQuota": ...

    @abstractmethod
    async def change_limits(self, project: str, change: "LimitsChange") -> "ProjectQuota": ...

    @abstractmethod
    async def tasks(self) -> "list[Task]": ...

    @abstractmethod
    async def cancel_task(self, task: "Task") -> None: ...

    # Networks

    @abstractmethod
    async def change_networks(
        self, edit: "Callable[[Topology], Topology]", *, trial_s: int, dry_run: bool
    ) -> "Change": ...

    @abstractmethod
    async def end_trial(self, project: str, *, keep: bool) -> "Change": ...

    @abstractmethod
    async def hosts_behind(self, revision: int, within_s: float) -> list[str]:
        """Wait until all live hosts have applied a network change, and return those that have not."""

    @abstractmethod
    async def trace(self, source: str, destination: str, service: str, project: str) -> "PacketTrace": ...

    @abstractmethod
    async def remove_network_host(self, host: str) -> None: ...

    @abstractmethod
    async def rebuild_networks(self) -> None: ...
