"""Restores a VM: a new VM gets the backed-up settings, identity, security groups and volumes."""

import contextlib
import copy
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Final

from msgspec.structs import replace

from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.holds import holding
from plasmacloud.backup.reading import fetched, open_chunks
from plasmacloud.backup.records import Backup
from plasmacloud.backup.services.live_restore import LiveSource
from plasmacloud.backup.services.old_formats import converted
from plasmacloud.backup.services.vm_secrets import Lacking, open_vm_secrets
from plasmacloud.backup.services.vms import SavedVm
from plasmacloud.backup.services.volume_upload import Lost, VolumeUpload, warning_of_loss
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client, Txn
from plasmacloud.common.network_model.changes import change
from plasmacloud.common.network_model.nics import mac_address
from plasmacloud.common.network_model.topology import SecurityGroup, Topology
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.identity.projects import project_of, qualify, short_name
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.associations import begin_associations
from plasmacloud.vmc.model.devices import for_clone
from plasmacloud.vmc.model.ec2_records import restoring_ec2_records
from plasmacloud.vmc.model.guest_copies import is_bound_to_one_vm, with_own_addresses
from plasmacloud.vmc.model.guest_network import address_conflicts
from plasmacloud.vmc.model.network_names import new_uuid
from plasmacloud.vmc.model.origins import is_same_vm, with_origins
from plasmacloud.vmc.model.quotas import allowance_refusals
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.references import moved_to
from plasmacloud.vmc.model.site_roles import SiteLink, from_backup
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.model.trash import TRASH
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.adoption import list_orphans, network_warnings
from plasmacloud.vmc.service.vms.memberships import reassociate, refuse_vacated_name
from plasmacloud.vmc.sites.traces import read_later_link
from plasmacloud.vmc.tasks.goals import follow_live_restore

_OLD_DISK_S: Final = 15.0


class VmRestore:
    """Restores VMs into one cluster. ``say`` receives remarks, and ``progress`` the bytes uploaded so far.

    A VM returns to the project that its new name states, within that project's limits unless ``exempt`` is set. While
    ``recovering`` from a disaster, it keeps its identity under any name, and its dependencies may be restored later.
    ``known_as`` is a name that the VM got after its backup, under which it keeps its identity too.
    A replicated VM that keeps its identity is fenced. ``site`` is its link if replication began after its backup.
    """

    def __init__(
        self,
        client: Client,
        tls: TlsFiles | None,
        say: Callable[[str], None],
        progress: Callable[[int], None] = lambda _: None,
        *,
        pool: str | None = None,
        recovering: bool = False,
        exempt: bool = False,
        lost: Lost = None,
        lacking: Lacking = None,
        known_as: str = "",
        site: SiteLink | None = None,
        live: LiveSource | None = None,
        confirm_unreadable: Callable[[str], Awaitable[None]] | None = None,
    ) -> None:
        self._confirm_unreadable = confirm_unreadable
        self._known_as, self._site, self._live = known_as, site, live
        self._lost, self._lacking = lost, lacking
        self._exempt = exempt
        self._expect: Callable[[int], None] = lambda _: None
        self._recovering = recovering
        self._client, self._tls, self._say, self._progress, self._pool = client, tls, say, progress, pool

    async def run(
        self, place: BackupDestination, backup: Backup, key: bytes | None, vm: str, name: str, *, start: bool | None
    ) -> VmSpec:
        """Restore the VM ``vm`` as ``name``. With ``start=None``, it runs if it ran then. Raises `PlasmaError`."""
        if name in (await vm_service.read_inventory(self._client)).vms:
            raise ConfigError(
                f"VM {name} already exists", hint="restore it in place, or under another name with --as NAME"
            )
        async with (
            recording(self._client, "restore", name) as task,
            holding(self._client, place, backup, f"restore of {name}", resumable=True),
        ):
            task.log(f"reading {backup.name}")
            task.result = f"{'began a live restore' if self._live else 'restored'} from {backup.name}"
            job = copy.copy(self)
            job._say, job._progress = task.tee(self._say), task.tee_bytes(self._progress)
            job._lost, job._expect = warning_of_loss(task, self._lost), task.expect
            spec = await job._restore(place, backup, key, vm, name, start=start)
            task.identify(spec.uuid)
            if self._live is not None:
                follow_live_restore(task, spec)
            return spec

    async def _restore(
        self, place: BackupDestination, backup: Backup, key: bytes | None, vm: str, name: str, *, start: bool | None
    ) -> VmSpec:
        async with _opened(place, backup, key, vm) as reader:
            reader.confirm_unreadable = self._confirm_unreadable
            seed = await open_vm_secrets(self._client, reader, lacking=self._lacking)
            saved = SavedVm.of(reader.manifest)
            saved = replace(saved, seed=seed or saved.seed)
            spec = await self._new_spec(saved, name, start=start)
            if name not in (saved.spec.name, self._known_as) and not self._exempt:
                await refuse_vacated_name(self._client, name, _groups_in(saved, spec.project))
            await self._check_limits(spec, {volume: it.size_bytes for volume, it in reader.manifest.files.items()})
            for volume in spec.volumes:
                if not volume.deleted and volume.name not in reader.manifest.files:
                    self._say(f"the backup has no data of the disk {volume.name}, so it is created as a new disk")
            if self._live is not None:
                return await self._create(saved, *await self._live.for_new_vm(spec, reader.manifest))
            upload = VolumeUpload(self._client, reader, self._tls, self._progress, self._lost)
            upload.expect = self._expect
            async with upload.for_new_vm(spec, self._say) as (spec, record):
                return await self._create(saved, spec, record)

    async def _create(self, saved: SavedVm, spec: VmSpec, also: Txn) -> VmSpec:
        await self._join_groups(saved, spec.name)
        if saved.associations is not None:
            groups = [it for it in saved.associations if it.kind == "group"]
            also = also.then(*begin_associations(spec, groups).success)
        is_original = is_same_vm(spec.uuid, saved.spec.uuid) and spec.project == saved.spec.project
        if is_original:
            also = also.then(*await restoring_ec2_records(self._client, spec, saved.ec2))
        site = await self._site_link(saved.spec, spec)
        spec = replace(with_origins(spec, saved.spec), running=spec.running and site is None)
        wanted = spec
        spec = await vm_service.create(
            self._client, spec, saved.seed, also=lambda _: also, exempt=self._exempt, inherits=True, site=site
        )
        for warning in network_warnings(wanted, spec):
            self._say(warning)
        if site is not None:
            self._say(
                f"{spec.name} stays off, because it was replicated, and the other site may run it or have newer data; "
                f"to continue from this backup instead, run `plasma site promote {spec.name}`"
            )
        for reference in saved.associations or ():
            if is_original and reference.kind == "floating" and reference.name in saved.floating:
                await reassociate(self._client, spec, reference, saved.floating[reference.name], self._say)
        return spec

    async def _site_link(self, old: VmSpec, spec: VmSpec) -> SiteLink | None:
        if not is_same_vm(spec.uuid, old.uuid):
            return None
        if (link := old.site or self._site or await read_later_link(self._client, old)) is None:
            return None
        return from_backup(link, resume=spec.running or (self._recovering and link.resume))

    async def _check_limits(self, spec: VmSpec, sizes: Mapping[str, int]) -> None:
        """Refuse before the upload what the creation of the VM would refuse after it."""
        now = await vm_service.read_allocator(self._client, spec.project)
        volumes = tuple(records.Volume(name=name, size_bytes=size) for name, size in sizes.items() if name != ROOT)
        sized = replace(spec, disk_bytes=sizes.get(ROOT, 0), volumes=volumes)
        for refusal in () if self._exempt else allowance_refusals(None, spec, now.limits):
            raise vm_service.NotAllowedInProject(refusal.problem, hint=refusal.hint)
        for refusal in () if self._exempt else now.quota_refusals([sized]):
            raise vm_service.QuotaExceeded(refusal.problem, hint=refusal.hint)

    async def _new_spec(self, saved: SavedVm, name: str, *, start: bool | None) -> VmSpec:
        """Return the settings of the restored VM. The instance ID stays, so that cloud-init does not run again."""
        old, vms = saved.spec, (await vm_service.read_inventory(self._client)).vms
        taken = [vm.spec.uuid for vm in vms.values() if vm.spec is not None]
        spec = moved_to(_fresh(old, name, running=old.running if start is None else start), old.project)
        after = tuple(each for each in spec.after if each in vms or self._recovering)
        spec = replace(spec.in_pool(self._pool or old.pool), after=after)
        if any(address_conflicts(spec, (vm.spec for vm in vms.values() if vm.spec))):
            spec = with_own_addresses(spec, self._say)
        if (name not in (old.name, self._known_as) and not self._recovering) or mac_address(old.uuid) in map(
            mac_address, taken
        ):
            if old.segment or old.devices.nics:
                self._say(
                    f"{name} gets new MAC addresses; a guest that is configured for the old ones must be adjusted"
                )
            if saved.seed is not None and is_bound_to_one_vm(saved.seed.network_config):
                self._say(f"{name} keeps the addresses in its network-config; see `plasma vm set --cloud-init`")
            return replace(
                with_own_addresses(spec, self._say),
                uuid=new_uuid({*map(mac_address, taken)}),
                devices=for_clone(spec.devices),
            )

        async def is_disk_gone() -> bool:
            return not any([(await self._client.get(records.COPIES + disk)).kvs for disk in (old.disk, spec.disk)])

        is_orphaned = any(orphan.disk == spec.disk for orphan in await list_orphans(self._client))
        in_trash = any([(await self._client.get(TRASH + disk)).kvs for disk in (old.disk, spec.disk)])
        if not (is_orphaned or in_trash) and await wait_until(is_disk_gone, _OLD_DISK_S):
            return spec
        # A server still has the old disk, whose name contains eight digits of the UUID. The first six
        # make the MAC address.
        digits = f"{(int(old.uuid[6:8], 16) + 1 + secrets.randbelow(255)) % 256:02x}"
        nics = tuple(replace(nic, mac=nic.mac_address(old.uuid)) for nic in old.devices.nics)
        return replace(spec, uuid=old.uuid[:6] + digits + old.uuid[8:], devices=replace(old.devices, nics=nics))

    async def _join_groups(self, saved: SavedVm, name: str) -> None:
        """Put the VM into its security groups before it exists, recreating any that were deleted."""

        def join(topology: Topology) -> Topology:
            for called, old in _groups_in(saved, project_of(name)).items():
                group = topology.group.get(called, replace(old, members=()))
                if name not in group.members:
                    topology = topology.with_one("group", called, replace(group, members=(*group.members, name)))
            return topology

        if saved.groups:
            await change(self._client, join, trial_s=0)


@contextlib.asynccontextmanager
async def _opened(place: BackupDestination, backup: Backup, key: bytes | None, vm: str) -> AsyncIterator[ChunkReader]:
    if backup.layout:
        async with open_chunks(place, backup, key, f"vms/{vm}") as reader:
            yield reader
        return
    async with fetched(place, backup, key) as file, converted(file) as reader:
        if reader.manifest.source != f"vms/{vm}":
            raise ConfigError(f"{backup.name} is a backup of {reader.manifest.source}, not of vms/{vm}")
        yield reader


def _groups_in(saved: SavedVm, project: str) -> dict[str, SecurityGroup]:
    """Return the VM's security groups under the names that they have in the project to which it is restored."""

    def moved(rules: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(rule.removesuffix(f"@{saved.spec.project}") for rule in rules)

    return {
        qualify(short_name(name), project): replace(group, allow=moved(group.allow), allow_out=moved(group.allow_out))
        for name, group in saved.groups.items()
    }


def _fresh(old: VmSpec, name: str, *, running: bool) -> VmSpec:
    """Return the settings without the requests that were addressed to the old VM."""
    requests = {"force": False, "paused": False, "starts": 0, "restarts": 0, "migrations": 0, "migrate_to": ""}
    old = replace(old, rollback="", restore_bytes=())
    identity = {"name": name, "instance_id": old.instance_id or old.uuid, "created_ns": time.time_ns()}
    return replace(old, running=running, deleted=False, original_name="", local_disk=False, **requests, **identity)


def isolated(old: VmSpec, name: str) -> VmSpec:
    """Return the settings of a running copy that has no NIC, one replica, and the lowest priority."""
    return replace(
        _fresh(old, name, running=True),
        uuid=new_uuid([mac_address(old.uuid)]),
        network="none",
        segment="",
        ip=(),
        gateway=(),
        dns=(),
        dns_search=(),
        devices=replace(for_clone(old.devices), nics=(), vlan=0),
        health_check=VmSpec(name="", uuid="", image="").health_check,
        after=(),
        spread="",
        replicas=1,
        priority=-records.MAX_PRIORITY,
    )


async def runs_within(client: Client, spec: VmSpec, within_s: float) -> bool:
    """Wait until a restored VM runs, and return whether it does."""

    async def runs() -> bool:
        vm = (await vm_service.read_inventory(client)).vms.get(spec.name)
        return vm is not None and vm.owner is not None and vm.owner.phase is records.Phase.RUNNING

    return await wait_until(runs, within_s)
