"""The commands' operations as requests to the API."""

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

import aiohttp
import msgspec
from msgspec.structs import replace as with_fields
from websockets.asyncio.client import ClientConnection

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common.cloud.api_connection import ANSWER_S, COPY_S, ApiConnection, ApiRefused, Query
from plasmacloud.cli.common.cloud.api_mirror import ApiHealth, ApiMirror
from plasmacloud.cli.common.cloud.interface import Cloud, LiveHealth, Power, Progress, Say, State
from plasmacloud.client.errors import Unavailable
from plasmacloud.common.authorization.projects import project_of, relative_name
from plasmacloud.common.network_model.changes import Change
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.iam.client.session import at
from plasmacloud.operations.api.state import ClusterState, ConsoleLocation, Part, with_changes
from plasmacloud.vmc.model.configuration import WantedNic
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader, Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.scrubs import ScrubRequest
from plasmacloud.vmc.service.apply import Action, Step
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation
from plasmacloud.vmc.service.host_details import HostDetails
from plasmacloud.vmc.service.host_status import DeathNote, HostStatus
from plasmacloud.vmc.service.projects.limits import LimitsChange, ProjectQuota
from plasmacloud.vmc.service.protection import Protection, Protections
from plasmacloud.vmc.service.requests.image_requests import ImageUpload, ListedImage, UploadedImages
from plasmacloud.vmc.service.requests.pool_requests import (
    AdoptionRequest,
    DriveDrain,
    OrphanedDisk,
    PromotionAnswer,
    PromotionRequest,
    RebalancePlan,
)
from plasmacloud.vmc.service.requests.vm_requests import DiskPatch, NewDisk, NewVm, VmChange, VmPatch
from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus
from plasmacloud.vmc.service.snapshots.rollback import RollbackPending
from plasmacloud.vmc.service.tasks import Task
from plasmacloud.vmc.service.vm_devices import DiskAnswer
from plasmacloud.vmc.service.what_if import Outlook
from plasmacloud.vmc.storage.images.protocol import ImageInfo
from plasmacloud.vmc.storage.images.volume_io import VolumeSource

if TYPE_CHECKING:
    from plasmacloud.operations.api.networks import PacketTrace
    from plasmacloud.operations.api.status import StatusReport
    from plasmacloud.operations.health.advice import Advice
    from plasmacloud.operations.health.snapshot import Snapshot

_REQUESTED: Final[Mapping[Power, Mapping[str, bool]]] = {
    "start": {"running": True, "paused": False},
    "restart": {"running": True, "paused": False},
    "resume": {"running": True, "paused": False},
    "pause": {"running": True, "paused": True},
    "stop": {"running": False},
}
_EDIT_ATTEMPTS: Final = 10


class _Answered(msgspec.Struct):
    """The members that the responses to all requests about a VM have in common."""

    name: str
    uuid: str | None = None
    warnings: list[str] = []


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

    async def status(self) -> "StatusReport":
        from plasmacloud.operations.api.status import StatusReport

        return await self._api.get("/v1/status", StatusReport)

    async def doctor(self) -> "list[Advice]":
        from plasmacloud.operations.health.advice import Advice

        return await self._api.get("/v1/doctor", list[Advice])

    async def _stored(self, answer: _Answered | VmChange, warn: Say | None = None, **requested: bool) -> VmSpec:
        """Return the spec that a request has written.

        The spec is read afterwards, so ``requested`` restores the fields that a later request may have reversed.
        """
        for warning in answer.warnings if warn is not None else ():
            assert warn is not None
            warn(warning)
        try:
            vm = (await self.inventory()).vms.get(answer.name)
        except PlasmaError as error:
            said = f"the request for {answer.name} is stored, but its progress is unknown: {error}"
            raise PlasmaError(said, hint=f"see `plasma vm show {answer.name}`") from error
        if vm is None or vm.spec is None or vm.spec.uuid != answer.uuid:
            raise PlasmaError(f"{answer.name} was deleted during the request")
        return with_fields(vm.spec, **requested)

    async def _order(self, vm: str, action: str, query: Query | None = None, *, repeatable: bool = False) -> _Answered:
        return await self._api.call("POST", at("vms", vm, action), _Answered, query=query, repeatable=repeatable)

    async def import_vm(self, name: str, stream: AsyncIterator[bytes], *, dry_run: bool) -> VmChange:
        return await self._api.upload(at("vms", name, "import"), VmChange, stream, 0, {"dry_run": dry_run})

    async def launch(self, new: NewVm, warn: Say) -> VmSpec:
        answer = await self._api.call("POST", "/v1/vms", VmChange, _without_nulls(new))
        return await self._stored(answer, warn, running=new.running)

    async def power(self, vm: str, action: Power, *, force: bool = False, shutdown_timeout_s: float = 0.0) -> VmSpec:
        timeout = {"shutdown_timeout": f"{shutdown_timeout_s:.3f}s"} if shutdown_timeout_s else None
        answer = await self._order(vm, action, {"force": True} if force else timeout, repeatable=action != "restart")
        return await self._stored(answer, None, **_REQUESTED[action])

    async def delete(self, vm: str, *, force: bool) -> VmSpec:
        answer = await self._api.call("DELETE", at("vms", vm), object, query={"force": force})
        uuid = answer.get("uuid") if isinstance(answer, dict) else None  # There is no body if the VM is already gone.
        return VmSpec(name=vm, uuid=uuid or "", image="", running=False, deleted=True)

    async def rename(self, vm: str, name: str) -> None:
        await self._api.call("POST", at("vms", vm, "rename"), object, query={"to": name})

    async def migrate(self, vm: str, to: str, *, with_disk: bool = False) -> VmSpec:
        return await self._stored(await self._order(vm, "migrate", {"to": to, "with_disk": with_disk}))

    async def cancel_migration(self, vm: str) -> VmSpec:
        return await self._stored(await self._order(vm, "cancel-migration"))

    async def patch(self, vm: str, patch: VmPatch, warn: Say) -> VmSpec:
        answer = await self._api.call("PATCH", at("vms", vm), VmChange, _without_nulls(patch), repeatable=True)
        return await self._stored(answer, warn)

    async def check_steps(self, steps: list[Step], warn: Say) -> None:
        wanted = {step.vm: _without_nulls(step.wanted) for step in steps}
        for warning in await self._api.call("POST", "/v1/vm-checks", list[str], wanted, repeatable=True):
            warn(warning)

    async def apply_step(self, step: Step) -> None:
        if step.action is not Action.NOTHING:
            await self._api.call("PUT", at("vms", step.vm), object, _without_nulls(step.wanted), repeatable=True)

    async def disks(self, vm: str) -> list[DiskAnswer]:
        return await self._api.get(at("vms", vm, "disks"), list[DiskAnswer])

    async def add_disk(self, vm: str, new: NewDisk, warn: Say) -> tuple[VmSpec, str]:
        answer = await self._api.call("POST", at("vms", vm, "disks"), VmChange, new)
        return await self._stored(answer, warn), answer.device or ""

    async def patch_disk(self, vm: str, disk: str, patch: DiskPatch, warn: Say) -> VmSpec:
        path = at("vms", vm, "disks", disk)
        return await self._stored(
            await self._api.call("PATCH", path, VmChange, patch, repeatable=not patch.grow_bytes), warn
        )

    async def delete_disk(self, vm: str, disk: str) -> None:
        await self._api.call("DELETE", at("vms", vm, "disks", disk), object)

    async def add_nic(self, vm: str, nic: WantedNic) -> tuple[VmSpec, str]:
        answer = await self._api.call("POST", at("vms", vm, "nics"), VmChange, nic)
        return await self._stored(answer), answer.device or ""

    async def remove_nic(self, vm: str, nic: str) -> VmSpec:
        return await self._stored(await self._api.call("DELETE", at("vms", vm, "nics", nic), _Answered))

    async def snapshots(self, vm: str) -> list[SnapshotStatus]:
        return await self._api.get(at("vms", vm, "snapshots"), list[SnapshotStatus])

    async def create_snapshot(self, vm: str, name: str, description: str, progress: Progress) -> SnapshotStatus:
        body = {"name": name, "description": description}
        return await self._api.call("POST", at("vms", vm, "snapshots"), SnapshotStatus, body, within_s=COPY_S)

    async def delete_snapshot(self, vm: str, name: str) -> None:
        await self._api.call("DELETE", at("vms", vm, "snapshots", name), object)

    async def roll_back(self, vm: str, name: str, within_s: float, tell: Say, *, force: bool, start: bool) -> VmSpec:
        path = at("vms", vm, "snapshots", name, "rollback")
        ordered = await self._stored(
            await self._api.call("POST", path, _Answered, query={"force": force, "start": start})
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

    async def clone(self, vm: str, name: str, snapshot: str, warn: Say, progress: Progress, *, running: bool) -> VmSpec:
        body = {"name": relative_name(name, project_of(vm)), "snapshot": snapshot, "running": running}
        answer = await self._api.call("POST", at("vms", vm, "clone"), _Answered, body, within_s=COPY_S)
        return await self._stored(answer, warn, running=running)

    async def save_image(
        self, vm: str, name: str, snapshot: str, disk: str, progress: Progress, *, replace: bool
    ) -> tuple[str, ImageInfo]:
        pool = ((await self._api.get(at("vms", vm), dict[str, Any]))["spec"] or {}).get("pool", "")
        body = {"name": relative_name(name, project_of(vm)), "snapshot": snapshot, "disk": disk, "replace": replace}
        return pool, await self._api.call("POST", at("vms", vm, "image"), ImageInfo, body, within_s=COPY_S)

    @contextlib.asynccontextmanager
    async def open_disk(self, vm: str, snapshot: str, disk: str) -> AsyncIterator[tuple[VolumeSource, str]]:
        async with self._api.stream(at("vms", vm, "disks", disk, "content"), {"snapshot": snapshot}) as response:
            yield _Download(response), ""

    async def locate(self, vm: str, *, last: bool = False) -> VmLocation:
        found = await self._api.get(at("vms", vm, "location"), ConsoleLocation, {"last": last})
        address = "the API" if found.reachable else ""
        return VmLocation(found.host, address, found.over, found.screen, network=found.network)

    async def open_socket(self, vm: str, place: VmLocation, what: str) -> ClientConnection:
        try:
            return await self._api.open_socket(f"{at('vms', vm)}/{what}")
        except ApiRefused as refused:
            if refused.kind in ("conflict", "not-found"):
                raise NoConsole(str(refused), hint=refused.hint) from None
            raise

    async def images(self, pool: str) -> list[ListedImage]:
        return await self._api.get("/v1/images", list[ListedImage], {"pool": pool})

    async def upload_image(self, upload: ImageUpload, data: AsyncIterator[bytes]) -> UploadedImages:
        query = {field: getattr(upload, field) for field in ("pool", "sha256", "replace", "data_disk", "max_bytes")}
        return await self._api.upload(at("images", upload.name), UploadedImages, data, upload.size_bytes, query)

    async def delete_image(self, name: str, pool: str, *, force: bool) -> None:
        await self._api.call("DELETE", at("images", name), object, query={"pool": pool, "force": force})

    async def scrub(self, pool: str, *, cancel: bool) -> ScrubRequest:
        path = at("pools", pool, "scrub")
        return await self._api.call("POST", path, ScrubRequest, query={"cancel": cancel}, repeatable=True)

    async def drain_drive(self, request: DriveDrain) -> DriveDrain:
        return await self._api.call("POST", at("drives", "drain"), DriveDrain, request, repeatable=True)

    async def rebalance(self, pool: str, *, dry_run: bool) -> RebalancePlan:
        path = at("pools", pool, "rebalance")
        return await self._api.call("POST", path, RebalancePlan, query={"dry_run": dry_run}, repeatable=True)

    async def promote(self, vm: str, server: str, *, accept_data_loss: bool) -> str:
        body = PromotionRequest(server=server, accept_data_loss=accept_data_loss)
        return (await self._api.call("POST", at("vms", vm, "promote-replica"), PromotionAnswer, body)).server

    async def orphans(self) -> list[OrphanedDisk]:
        return await self._api.get("/v1/orphaned-disks", list[OrphanedDisk])

    async def adopt(self, disk: str, name: str) -> OrphanedDisk:
        body = AdoptionRequest(disk=disk, name=name)
        return await self._api.call("POST", "/v1/orphaned-disks/adopt", OrphanedDisk, body)

    async def hosts(self) -> list[HostStatus]:
        return await self._api.get("/v1/hosts", list[HostStatus])

    async def host(self, name: str) -> HostDetails:
        return await self._api.get(at("hosts", name), HostDetails)

    async def what_if(self, host: str | None) -> Outlook:
        return await self._api.get("/v1/what-if" if host is None else at("hosts", host, "what-if"), Outlook)

    async def drain(self, host: str, reason: str, *, keep_disks: bool) -> None:
        body = {"reason": reason, "keep_disks": keep_disks}
        await self._api.call("POST", at("hosts", host, "drain"), object, body, repeatable=True)

    async def undrain(self, host: str) -> bool:
        return (await self._api.call("POST", at("hosts", host, "undrain"), dict[str, bool]))["was_drained"]

    async def evacuated_vms(self, host: str) -> tuple[str, ...]:
        return await self._api.get(at("hosts", host, "evacuated-vms"), tuple[str, ...])

    async def confirm_dead(self, host: str, operator: str, reason: str) -> str:
        body = {"operator": operator, "reason": reason}
        return (
            await self._api.call("POST", at("hosts", host, "confirm-dead"), DeathNote, body, repeatable=True)
        ).operator

    async def remove_host(self, host: str) -> None:
        await self._api.call("DELETE", at("hosts", host), object)

    async def quotas(self) -> list[ProjectQuota]:
        return await self._api.get("/v1/quotas", list[ProjectQuota])

    async def quota(self, project: str) -> ProjectQuota:
        return await self._api.get(at("quotas", project), ProjectQuota)

    async def change_limits(self, project: str, change: LimitsChange) -> ProjectQuota:
        return await self._api.call("PATCH", at("quotas", project), ProjectQuota, change)

    async def tasks(self) -> list[Task]:
        return await self._api.get("/v1/tasks", list[Task])

    async def cancel_task(self, task: Task) -> None:
        await self._api.call("POST", at("tasks", task.kind, task.subject, "cancel"), object)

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

    async def end_trial(self, project: str, *, keep: bool) -> Change:
        return await self._api.call(
            "POST", at("topology", "confirm" if keep else "revert"), Change, query={"project": project}
        )

    async def hosts_behind(self, revision: int, within_s: float) -> list[str]:
        try:
            query = {"revision": revision, "seconds": math.ceil(within_s)}
            return await self._api.get("/v1/topology/hosts-behind", list[str], query)
        except Unavailable:  # The change is stored even if the wait fails.
            return ["any host"]

    async def trace(self, source: str, destination: str, service: str, project: str) -> "PacketTrace":
        from plasmacloud.operations.api.networks import PacketTrace

        query = {"from": source, "to": destination, "service": service, "project": project}
        return await self._api.get("/v1/topology/checked-trace", PacketTrace, query)

    async def remove_network_host(self, host: str) -> None:
        await self._api.call("DELETE", at("topology", "hosts", host), object)

    async def rebuild_networks(self) -> None:
        await self._api.call("POST", "/v1/topology/rebuild", object)


def _without_nulls(settings: msgspec.Struct) -> dict[str, object]:
    """Leave out the settings that are not given, because a server of an earlier release refuses unknown fields."""
    return {name: value for name, value in msgspec.structs.asdict(settings).items() if value is not None}
