"""The commands' operations with direct access to the store, the storage servers and the hosts.

Modules that only few commands need are imported where they are used, so that the other commands start quickly.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING

from plasmacloud.cli.common.cloud.interface import Cloud, LiveHealth, LiveState, Power, Progress, Say, State
from plasmacloud.operations.api.state import Part, prefixes_of
from plasmacloud.operations.api.state_reader import read_parts
from plasmacloud.vmc.service import apply, hosts, tasks, vm_devices, vms
from plasmacloud.vmc.service.console_location import VmLocation, locate_vm
from plasmacloud.vmc.service.host_details import HostDetails, read_host
from plasmacloud.vmc.service.host_status import HostStatus, host_statuses
from plasmacloud.vmc.service.protection import Protections, read_protections
from plasmacloud.vmc.service.requests import vm_requests
from plasmacloud.vmc.service.what_if import Outlook, simulate_host_loss

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client
    from plasmacloud.common.network_model.changes import Change
    from plasmacloud.common.network_model.topology import Topology
    from plasmacloud.operations.api.networks import PacketTrace
    from plasmacloud.operations.api.status import StatusReport
    from plasmacloud.operations.health.advice import Advice
    from plasmacloud.operations.health.snapshot import Snapshot
    from plasmacloud.vmc.model.configuration import WantedNic
    from plasmacloud.vmc.model.records import VmSpec
    from plasmacloud.vmc.model.scrubs import ScrubRequest
    from plasmacloud.vmc.service.projects.limits import LimitsChange, ProjectQuota
    from plasmacloud.vmc.service.requests.image_requests import ImageUpload, ListedImage, UploadedImages
    from plasmacloud.vmc.service.requests.pool_requests import DriveDrain, OrphanedDisk, RebalancePlan
    from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus
    from plasmacloud.vmc.service.tasks import Task
    from plasmacloud.vmc.storage.images.protocol import ImageInfo
    from plasmacloud.vmc.storage.images.volume_io import VolumeSource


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

    async def status(self) -> "StatusReport":
        from plasmacloud.operations.api.status import cluster_report
        from plasmacloud.operations.health.overview import build_overview

        return cluster_report(build_overview(await self.snapshot()))

    async def doctor(self) -> "list[Advice]":
        from plasmacloud.operations.api.examination import examine

        return await examine(self._client, self._tls)

    async def import_vm(self, name: str, stream: AsyncIterator[bytes], *, dry_run: bool) -> vm_requests.VmChange:
        from plasmacloud.vmc.service.importing.transfer import import_vm

        return await import_vm(self._client, name, stream, self._tls, dry_run=dry_run)

    async def launch(self, new: vm_requests.NewVm, warn: Say) -> "VmSpec":
        return await vm_requests.launch_vm(self._client, new, warn)

    async def power(self, vm: str, action: Power, *, force: bool = False, shutdown_timeout_s: float = 0.0) -> "VmSpec":
        match action:
            case "start":
                return await vms.start(self._client, vm)
            case "stop":
                return await vms.stop(self._client, vm, force=force, shutdown_timeout_s=shutdown_timeout_s)
            case "restart":
                return await vms.restart(self._client, vm, shutdown_timeout_s=shutdown_timeout_s)
            case "pause" | "resume":
                return await vms.pause(self._client, vm, paused=action == "pause")

    async def delete(self, vm: str, *, force: bool) -> "VmSpec":
        return await vms.delete(self._client, vm, force=force)

    async def rename(self, vm: str, name: str) -> None:
        from plasmacloud.vmc.service.requests.rename import rename

        await rename(self._client, vm, name)

    async def migrate(self, vm: str, to: str, *, with_disk: bool = False) -> "VmSpec":
        return await vms.migrate(self._client, vm, to, with_disk=with_disk)

    async def cancel_migration(self, vm: str) -> "VmSpec":
        return await vms.stay(self._client, vm)

    async def patch(self, vm: str, patch: vm_requests.VmPatch, warn: Say) -> "VmSpec":
        return await vm_requests.patch_vm(self._client, vm, patch, warn)

    async def check_steps(self, steps: list[apply.Step], warn: Say) -> None:
        await apply.check(self._client, steps, warn)

    async def apply_step(self, step: apply.Step) -> None:
        await apply.carry_out(self._client, step)

    async def disks(self, vm: str) -> list[vm_devices.DiskAnswer]:
        return await vm_devices.read_disks(self._client, vm)

    async def add_disk(self, vm: str, new: vm_requests.NewDisk, warn: Say) -> "tuple[VmSpec, str]":
        return await vm_requests.add_disk(self._client, vm, new, warn)

    async def patch_disk(self, vm: str, disk: str, patch: vm_requests.DiskPatch, warn: Say) -> "VmSpec":
        return await vm_requests.patch_disk(self._client, vm, disk, patch, warn)

    async def delete_disk(self, vm: str, disk: str) -> None:
        await vm_devices.delete_disk(self._client, vm, disk)

    async def add_nic(self, vm: str, nic: "WantedNic") -> "tuple[VmSpec, str]":
        names: list[str] = []
        return await vm_devices.add_nic(self._client, vm, nic, names.append), names[-1]

    async def remove_nic(self, vm: str, nic: str) -> "VmSpec":
        return await vm_devices.remove_nic(self._client, vm, nic)

    async def snapshots(self, vm: str) -> "list[SnapshotStatus]":
        from plasmacloud.vmc.service.snapshots.operations import list_snapshots

        return await list_snapshots(self._client, vm)

    async def create_snapshot(self, vm: str, name: str, description: str, progress: Progress) -> "SnapshotStatus":
        from plasmacloud.vmc.service.snapshots.operations import create_snapshot

        return await create_snapshot(self._client, vm, name, self._tls, description=description, progress=progress)

    async def delete_snapshot(self, vm: str, name: str) -> None:
        from plasmacloud.vmc.service.snapshots.operations import delete_snapshot

        await delete_snapshot(self._client, vm, name)

    async def roll_back(self, vm: str, name: str, within_s: float, tell: Say, *, force: bool, start: bool) -> "VmSpec":
        from plasmacloud.vmc.service.snapshots.rollback import await_rollback, request_rollback

        ordered = await request_rollback(self._client, vm, name, self._tls, force=force, start=start)
        await await_rollback(self._client, ordered, within_s, tell)
        return ordered

    async def clone(
        self, vm: str, name: str, snapshot: str, warn: Say, progress: Progress, *, running: bool
    ) -> "VmSpec":
        from plasmacloud.vmc.service.snapshots.copies import clone_vm

        return await clone_vm(
            self._client, vm, name, self._tls, snapshot=snapshot, running=running, warn=warn, progress=progress
        )

    async def save_image(
        self, vm: str, name: str, snapshot: str, disk: str, progress: Progress, *, replace: bool
    ) -> "tuple[str, ImageInfo]":
        from plasmacloud.vmc.service.snapshots.copies import save_image

        return await save_image(
            self._client, vm, name, self._tls, snapshot=snapshot, disk=disk, replace=replace, progress=progress
        )

    def open_disk(self, vm: str, snapshot: str, disk: str) -> "AbstractAsyncContextManager[tuple[VolumeSource, str]]":
        from plasmacloud.vmc.service.snapshots.copies import open_volume

        return open_volume(self._client, vm, self._tls, snapshot=snapshot, disk=disk)

    async def locate(self, vm: str, *, last: bool = False) -> VmLocation:
        return await locate_vm(self._client, vm, last=last)

    async def open_socket(self, vm: str, place: VmLocation, what: str) -> "ClientConnection":
        from plasmacloud.vmc.service.host_connection import connect_to_host

        return await connect_to_host(place, f"/v1/vms/{vm}/{what}", self._tls)

    async def images(self, pool: str) -> "list[ListedImage]":
        from plasmacloud.vmc.service.requests.image_requests import list_images

        return await list_images(self._client, pool, self._tls)

    async def upload_image(self, upload: "ImageUpload", data: AsyncIterator[bytes]) -> "UploadedImages":
        from plasmacloud.vmc.service.requests.image_requests import upload_image

        return await upload_image(self._client, upload, data, self._tls)

    async def delete_image(self, name: str, pool: str, *, force: bool) -> None:
        from plasmacloud.vmc.service.requests.image_requests import delete_image

        await delete_image(self._client, name, pool, self._tls, force=force)

    async def scrub(self, pool: str, *, cancel: bool) -> "ScrubRequest":
        from plasmacloud.vmc.service.requests.pool_requests import scrub_pool

        return await scrub_pool(self._client, pool, cancel=cancel)

    async def drain_drive(self, request: "DriveDrain") -> "DriveDrain":
        from plasmacloud.vmc.service.requests.pool_requests import drain_drive

        return await drain_drive(self._client, request)

    async def rebalance(self, pool: str, *, dry_run: bool) -> "RebalancePlan":
        from plasmacloud.vmc.service.requests.pool_requests import rebalance_pool

        return await rebalance_pool(self._client, pool, dry_run=dry_run)

    async def promote(self, vm: str, server: str, *, accept_data_loss: bool) -> str:
        from plasmacloud.vmc.service.promotion import promote_replica

        return await promote_replica(self._client, vm, server, dry_run=not accept_data_loss)

    async def orphans(self) -> "list[OrphanedDisk]":
        from plasmacloud.vmc.service.adoption import list_orphans

        return await list_orphans(self._client)

    async def adopt(self, disk: str, name: str) -> "OrphanedDisk":
        from plasmacloud.vmc.service.adoption import adopt_disk

        return await adopt_disk(self._client, disk, name)

    async def hosts(self) -> list[HostStatus]:
        return host_statuses(await self.inventory())

    async def host(self, name: str) -> HostDetails:
        return await read_host(self._client, name)

    async def what_if(self, host: str | None) -> Outlook:
        return await simulate_host_loss(self._client, host)

    async def drain(self, host: str, reason: str, *, keep_disks: bool) -> None:
        await hosts.drain(self._client, host, reason=reason, disks=not keep_disks)

    async def undrain(self, host: str) -> bool:
        return await hosts.undrain(self._client, host)

    async def evacuated_vms(self, host: str) -> tuple[str, ...]:
        from plasmacloud.vmc.service.evacuated_vms import read_evacuated_vms

        return await read_evacuated_vms(self._client, host)

    async def confirm_dead(self, host: str, operator: str, reason: str) -> str:
        from plasmacloud.vmc.service.confirm_dead import confirm_dead

        return (await confirm_dead(self._client, host, operator=operator, reason=reason)).operator

    async def remove_host(self, host: str) -> None:
        await hosts.remove(self._client, host)

    async def quotas(self) -> "list[ProjectQuota]":
        from plasmacloud.vmc.service.projects import limits

        return await limits.list_quotas(self._client)

    async def quota(self, project: str) -> "ProjectQuota":
        from plasmacloud.vmc.service.projects import limits

        return await limits.read_quota(self._client, project)

    async def change_limits(self, project: str, change: "LimitsChange") -> "ProjectQuota":
        from plasmacloud.vmc.service.projects import limits

        return await limits.change_limits(self._client, project, change.applied_to)

    async def tasks(self) -> "list[Task]":
        return await tasks.read_tasks(self._client)

    async def cancel_task(self, task: "Task") -> None:
        await tasks.cancel(self._client, task)

    async def change_networks(self, edit: "Callable[[Topology], Topology]", *, trial_s: int, dry_run: bool) -> "Change":
        from plasmacloud.common.network_model.changes import change

        return await change(self._client, edit, trial_s=trial_s, dry_run=dry_run)

    async def end_trial(self, project: str, *, keep: bool) -> "Change":
        from plasmacloud.common.network_model.changes import end_trial

        return await end_trial(self._client, keep=keep, project=project or None)

    async def hosts_behind(self, revision: int, within_s: float) -> list[str]:
        from plasmacloud.common.network_model.changes import hosts_behind

        return await hosts_behind(self._client, revision, within_s)

    async def trace(self, source: str, destination: str, service: str, project: str) -> "PacketTrace":
        from plasmacloud.operations.api.networks import trace_packet

        return await trace_packet(self._client, source, destination, service, project, self._tls)

    async def remove_network_host(self, host: str) -> None:
        from plasmacloud.common.network_model.changes import remove_host

        await remove_host(self._client, host)

    async def rebuild_networks(self) -> None:
        from plasmacloud.operations.api.networks import rebuild_databases

        await rebuild_databases(self._client)
