"""User operations on VMs: launch, start, stop, migrate, delete and read.

Each operation writes the desired state to the VM's `VmSpec` and returns; the controller does the work. Writes use
compare-and-swap, so concurrent changes are not lost. If the response to a write is lost, the record is read again, so
that a call either succeeds or fails with an error that states what is known.

VMs are addressed by their full names. The images, networks and other VMs that a request names are looked up in the VM's
project, and the project's limits apply to every caller. Errors and hints never name another project's objects.
"""

import difflib
import re
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.client import OutcomeUnknown, RangeResult, Txn, get, missing, mod_revision, put, still_unknown
from plasmacloud.common.authorization.project_limits import ProjectError, keys_of
from plasmacloud.common.authorization.projects import is_full_name, project_of, qualify, short_name, usable_from
from plasmacloud.common.network_model.addresses import Allocation, allocate, back_off
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.common.network_model.state import read_state
from plasmacloud.vmc.model import records, replica_status
from plasmacloud.vmc.model.admission import BLANK, hosts_that_count, refusals, usable_images
from plasmacloud.vmc.model.cloud_init import check_size, digest, is_same_text, stored_seed
from plasmacloud.vmc.model.configuration import Configuration, configure, grown_size
from plasmacloud.vmc.model.cpu_models import check_model, default_model
from plasmacloud.vmc.model.devices import for_clone
from plasmacloud.vmc.model.hardware import NEWEST, OLDEST, VERSIONS, default_version
from plasmacloud.vmc.model.health_check import parse_check
from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.model.network_names import StoredNetwork, is_switched, network_of, new_uuid, stored, uses_switch
from plasmacloud.vmc.model.quotas import allowance_refusals, image_refusals
from plasmacloud.vmc.model.records import CloudInit, Move, Owner, Phase, PoolRecord, VmSpec, Volume
from plasmacloud.vmc.model.references import full_image, full_network, is_named_network, moved_to
from plasmacloud.vmc.service.pool_capacity import POOL_ALLOCATIONS, PoolFull, judge_capacity
from plasmacloud.vmc.service.projects.allocation import Allocator, in_turn, snapshot_projects

if TYPE_CHECKING:
    from plasmacloud.client import Client, KeyValue

PREFIXES: Final = (
    records.HOSTS,
    records.ALIVE,
    records.DRAINS,
    records.DEATHS,
    records.POOLS,
    records.VMS,
    records.OWNERS,
    records.EXPORTS,
    records.REPORTS,
    records.ARRIVALS,
    records.DEPARTURES,
)
"""The key prefixes from which an `Inventory` is built."""
DEFAULT_MEMORY_MIB: Final = 64
_INSTALLER_MEMORY_MIB: Final = 1024
_MAX_FULL_NAME: Final = 60
"""The sockets of a guest contain its full name, and their paths are limited to 107 bytes."""
_ATTEMPTS: Final = 60
_UNKNOWN_ATTEMPTS: Final = 5
_UNCHANGED: Final = Configuration()
_NOT_COPIED: Final = (
    *("name", "image", "running", "deleted", "force", "paused", "starts", "restarts", "migrations", "migrate_to"),
    *("instance_id", "rollback", "original_name", "created_ns"),
)
"""The fields of `VmSpec` that describe one VM's history, and which a clone does not inherit."""
_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")

Warn = Callable[[str], None] | None
"""Receives warnings about a request that is accepted."""
Also = Callable[[VmSpec], Txn] | None
"""Returns further conditions and writes for the transaction that stores a spec. It is called for each attempt."""


class VmError(PlasmaError):
    """A request about a VM was refused. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


class BadName(VmError):
    """The name is not a valid VM name."""

    exit_code = ExitCode.USAGE


class NoSuchVm(VmError):
    """There is no VM of this name."""

    exit_code = ExitCode.FAILED


class NoSuchDevice(VmError):
    """The VM has no disk or NIC of this name."""

    exit_code = ExitCode.FAILED


class NoSuchHost(VmError):
    """There is no host of this name."""

    exit_code = ExitCode.FAILED


class NameTaken(VmError):
    """A VM of this name exists, or is still being deleted."""


class NoSuchPool(VmError):
    """No pool of this name is online."""


class NoSuchImage(VmError):
    """The pool has no such image."""


class UnbootableImage(VmError):
    """A VM with this image would never get past its firmware."""


class VmRuns(VmError):
    """The operation requires a stopped VM."""


class VmStopped(VmError):
    """The operation requires a running VM."""


class QuotaExceeded(VmError):
    """The request needs more than the quota of its project leaves."""


class NotAllowedInProject(VmError):
    """The request reaches outside the VM's project, and a cluster administrator has not allowed that."""


class NoSuchProject(VmError):
    """The VM's project does not exist, or its limits cannot be read."""


class Busy(VmError):
    """The write kept conflicting with concurrent changes."""


def check_name(name: str) -> str:
    """Return ``name`` if it is a valid full name of a VM, which is also usable as a file and process name."""
    if is_full_name(name, _NAME) and len(name) <= _MAX_FULL_NAME:
        return name
    hint = "use up to 40 lower-case letters, digits and hyphens, with a letter or digit at both ends"
    if _NAME.fullmatch(short_name(name)):
        hint = f"write NAME@PROJECT in up to {_MAX_FULL_NAME} characters, or only NAME in the project default"
    raise BadName(f"{name!r} is not a valid VM name", hint=hint)


async def read_inventory(client: "Client") -> Inventory:
    """Read all hosts, pools and VMs at one revision."""
    return InventoryReader().read(await _read(client, *PREFIXES))


async def read_moves(client: "Client", vm: str) -> tuple[Move, ...]:
    """Read a VM's recent moves, newest last, skipping any that cannot be decoded."""
    moves = []
    for kv in (await _read(client, f"{records.MOVES}{vm}/")).values():
        try:
            moves.append(records.decode_record(kv.value, Move))
        except msgspec.MsgspecError:
            continue
    return tuple(moves)


async def launch(
    client: "Client",
    image: str,
    name: str,
    *,
    cpus: int = 1,
    memory_mib: int | None = None,
    disk_bytes: int = 0,
    pool: str = "default",
    running: bool = True,
    priority: int = 0,
    after: Iterable[str] = (),
    spread: str = "",
    network: str = "none",
    screen: bool = False,
    hardware: int | None = None,
    cpu_model: str | None = None,
    cloud_init: CloudInit | None = None,
    configuration: Configuration = _UNCHANGED,
    warn: Warn = None,
    dry_run: bool = False,
    also: Also = None,
) -> VmSpec:
    """Create a VM. The arguments are those of `WantedVm`. Raises `VmError` or `ConfigError`.

    Without ``memory_mib`` the VM gets `DEFAULT_MEMORY_MIB`, or more if its image or firmware needs more. Without
    ``hardware`` and ``cpu_model`` it gets the best that all hosts support. ``dry_run`` only checks the request.
    """
    project = project_of(check_name(name))
    card = _stored_network(network, project)
    inventory = await read_inventory(client)
    image = full_image(image, project, inventory.pools[pool].images if pool in inventory.pools else ())
    hosts, record = hosts_that_count(inventory), _check_image(inventory, image, pool, disk_bytes, project)
    if image in record.uefi_only and configuration.firmware == "bios":
        raise UnbootableImage(
            f"the image {image!r} boots only with UEFI", hint="leave the firmware out, or choose uefi"
        )
    if image in record.uefi_only and configuration.firmware is None:
        configuration = msgspec.structs.replace(configuration, firmware="uefi")
    if memory_mib is None:
        large = _INSTALLER_MEMORY_MIB if configuration.cdrom or configuration.firmware not in (None, "bios") else 0
        of_image = (record.min_memory_mib.get(image, 0), record.default_memory_mib.get(image, 0))
        memory_mib = max(DEFAULT_MEMORY_MIB, large, *of_image)
    wanted = VmSpec(
        name=name,
        uuid=new_uuid([vm.spec.uuid for vm in inventory.vms.values() if vm.spec is not None]),
        image=image,
        cpus=cpus,
        memory_mib=memory_mib,
        disk_bytes=disk_bytes,
        pool=pool,
        running=running,
        priority=priority,
        after=await _check_after(client, name, after),
        spread=spread,
        network=card.network,
        segment=card.segment,
        screen=screen,
        hardware=default_version(host.hardware for host in hosts) if hardware is None else _check_hardware(hardware),
        cpu_model=default_model(hosts) if cpu_model is None else check_model(cpu_model, hosts),
        created_ns=time.time_ns(),
    )
    wanted = configure(wanted, configuration, images=record.images)
    for refusal in image_refusals(None, wanted, await snapshot_projects(client, None, wanted)):
        raise NotAllowedInProject(refusal.problem, hint=refusal.hint)
    return await create(client, wanted, cloud_init, warn=warn, dry_run=dry_run, also=also)


async def create_like(
    client: "Client",
    template: VmSpec,
    name: str,
    *,
    image: str,
    volumes: Iterable[Volume],
    running: bool,
    cloud_init: CloudInit | None,
    warn: Warn = None,
) -> VmSpec:
    """Create a VM with the settings of another, but with an identity and addresses of its own. Raises `VmError`."""
    inventory = await read_inventory(client)
    fresh = VmSpec(name=check_name(name), uuid="", image=image, running=running, created_ns=time.time_ns())
    spec = msgspec.structs.replace(
        template,
        **{field: getattr(fresh, field) for field in _NOT_COPIED},
        uuid=new_uuid([vm.spec.uuid for vm in inventory.vms.values() if vm.spec is not None]),
        volumes=tuple(volumes),
        devices=for_clone(template.devices),
        segment=network_of(template.segment),
        after=tuple(first for first in template.after if first != name),
        health_check=""
        if template.health_check and parse_check(template.health_check).address
        else template.health_check,
    )
    return await create(client, moved_to(spec, template.project), cloud_init, warn=warn)


async def create(
    client: "Client",
    spec: VmSpec,
    cloud_init: CloudInit | None = None,
    *,
    warn: Warn = None,
    dry_run: bool = False,
    also: Also = None,
    exempt: bool = False,
) -> VmSpec:
    """Store a complete spec, whose references are full names, as a new VM, and return it. Raises `VmError`.

    The root disk's image need not exist, and the caller authorises any snapshot. If the spec has an address on a
    network, the VM keeps it if it is free. ``exempt`` lifts the project's limits, for disaster recovery.
    """
    name, card = check_name(spec.name), parse_nic(spec.segment)
    key, owner = records.VMS + name, records.OWNERS + name
    spec = msgspec.structs.replace(spec, cloud_init=digest(check_size(cloud_init)) if cloud_init is not None else "")
    for refusal in image_refusals(None, spec, None):
        raise NotAllowedInProject(refusal.problem, hint=refusal.hint)
    async with in_turn(client):
        for attempt in range(_ATTEMPTS):
            await back_off(attempt)
            now, warnings = await read_allocator(client, spec.project), list[str]()
            if name in now.inventory.vms:
                raise _taken(name, now.inventory.vms[name].spec)
            if not exempt:
                _check_network(now, None, spec.segment, name)
            segment, txn = await _allocate(client, name, network_of(spec.segment), card.address if card else "")
            wanted = now.sized(None, msgspec.structs.replace(spec, segment=segment))
            new_seed = bool(cloud_init and cloud_init.ssh_keys)
            await _admit(client, now, None, wanted, warnings.append, new_seed=new_seed, exempt=exempt)
            txn = _joined(txn, now.transaction(wanted), also(wanted) if also else Txn())
            txn = txn.when(missing(key), missing(owner)).then(put(key, records.encode_record(wanted)))
            if cloud_init is not None:
                txn = txn.then(put(records.SEEDS + name, records.encode_record(cloud_init)))
            if dry_run or await _commit_new(client, txn, wanted):
                for warning in warnings:
                    if warn is not None:
                        warn(warning)
                return wanted
    raise Busy(f"the creation of {name} kept conflicting with concurrent requests", hint="try again")


async def _commit_new(client: "Client", txn: Txn, spec: VmSpec) -> bool:
    """Commit the transaction that creates a VM, and return False if it has met a conflict."""
    try:
        return (await client.txn(txn)).succeeded
    except OutcomeUnknown as unknown:
        with still_unknown(unknown):  # safe to retry: at most one of the two attempts can succeed
            if (await client.txn(txn)).succeeded:
                return True
            there = _legible((await client.get(records.VMS + spec.name)).first, VmSpec)
        return there is not None and there.uuid == spec.uuid


def _joined(*parts: Txn) -> Txn:
    return Txn(tuple(it for part in parts for it in part.compares), tuple(it for part in parts for it in part.success))


async def read_allocator(client: "Client", project: str) -> Allocator:
    """Read hosts, VMs, storage and a project's limits at one revision. Raises `NoSuchProject`."""
    prefixes = (*PREFIXES, *replica_status.PREFIXES, IMAGES, POOL_ALLOCATIONS)
    try:
        return Allocator(await _read(client, *prefixes, *keys_of(project)), project)
    except ProjectError as error:
        raise NoSuchProject(str(error), hint=error.hint) from error


def _stored_network(network: str, project: str) -> StoredNetwork:
    stored(network)  # An error quotes the name as it was given.
    return stored(full_network(network, project))


def _check_network(now: Allocator, before: VmSpec | None, segment: str, name: str = "") -> None:
    """Refuse a first NIC on another project's network."""
    if is_named_network(network_of(segment)):
        bare = VmSpec(name=before.name if before else name, uuid="", image="", segment=segment)
        for refusal in allowance_refusals(before, bare, now.limits):
            raise NotAllowedInProject(refusal.problem, hint=refusal.hint)


async def _admit(
    client: "Client",
    now: Allocator,
    before: VmSpec | None,
    spec: VmSpec,
    warn: Warn,
    *,
    new_seed: bool,
    exempt: bool = False,
) -> None:
    """Refuse a spec that the project may not have or the cluster cannot provide. Raises `VmError` or `ConfigError`."""
    configure(spec, _UNCHANGED)  # Some checks depend on the kind of network, which is known only now.
    for refusal in () if exempt else allowance_refusals(before, spec, now.limits):
        raise NotAllowedInProject(refusal.problem, hint=refusal.hint)
    for refusal in refusals(before, spec, now.inventory, now.placement.places.servers.values(), new_seed=new_seed):
        raise VmError(refusal.problem, hint=refusal.hint)
    for refusal in () if exempt else (*now.quota_refusals([spec]), *now.size_refusals(before, spec)):
        raise QuotaExceeded(refusal.problem, hint=refusal.hint)
    try:
        joined = [
            nic for nic in spec.devices.nics if uses_switch(nic) and (not before or nic not in before.devices.nics)
        ]
        managed = (await read_state(client)).topology.network if joined else {}
        for nic in (nic for nic in joined if nic.network in managed):
            hint = "use it as the VM's first network"
            raise VmError(f"{nic.name}: only the first NIC can join {nic.network}, which has a subnet", hint=hint)
        for warning in judge_capacity(now.placement, [spec]):
            if warn is not None:
                warn(warning)
    except (NetworkError, PoolFull) as error:
        raise VmError(str(error), hint=error.hint) from error


def _check_hardware(version: int) -> int:
    if version not in VERSIONS:
        raise VmError(f"there is no hardware version {version}", hint=f"this release supports {OLDEST} to {NEWEST}")
    return version


async def _allocate(client: "Client", vm: str, segment: str, preferred: str = "") -> Allocation:
    """Allocate an address if ``segment`` names a network with a subnet."""
    try:
        return await allocate(client, vm, segment, preferred) if is_switched(segment) else Allocation(segment, Txn())
    except NetworkError as error:
        raise VmError(str(error), hint=error.hint) from error


async def start(client: "Client", name: str) -> VmSpec:
    """Start a VM, or resume it if it is paused. Raises `VmError`."""

    def started(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        return msgspec.structs.replace(spec, running=True, force=False, paused=False, starts=spec.starts + 1)

    return await update_spec(client, name, started)


async def pause(client: "Client", name: str, *, paused: bool = True) -> VmSpec:
    """Pause a VM until it is resumed, started or restarted. With ``paused=False``, resume it. Raises `VmError`."""

    def stands(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        if not spec.running:
            raise VmStopped(f"{name} is stopped", hint=f"start it with `plasma vm start {name}`")
        return msgspec.structs.replace(spec, paused=paused)

    return await update_spec(client, name, stands)


async def restart(client: "Client", name: str) -> VmSpec:
    """Shut a VM down and start it again, on the same host if it still fits. Raises `VmError`."""

    def restarted(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        if not spec.running:
            raise VmStopped(f"{name} is stopped", hint=f"start it with `plasma vm start {name}`")
        return msgspec.structs.replace(spec, restarts=spec.restarts + 1, force=False, paused=False)

    return await update_spec(client, name, restarted)


async def migrate(client: "Client", name: str, to: str = "", *, with_disk: bool = False) -> VmSpec:
    """Live-migrate a running VM to the host ``to``, or by default to any other host. Raises `VmError`.

    A migration that is already in progress is cancelled. ``with_disk`` sets `VmSpec.local_disk`.
    """
    if to and to not in (hosts := (await read_inventory(client)).hosts):
        raise no_such_host(to, hosts)

    def migrated(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if not spec.running or owner is None or owner.phase not in (Phase.RUNNING, Phase.MIGRATING):
            state = owner.phase.value if owner is not None else Phase.STOPPED.value
            raise VmStopped(f"{name} is {state}; only a running VM can migrate", hint=f"see `plasma vm show {name}`")
        return msgspec.structs.replace(spec, migrations=spec.migrations + 1, migrate_to=to, local_disk=with_disk)

    return await update_spec(client, name, migrated)


async def stay(client: "Client", name: str) -> VmSpec:
    """Cancel a VM's migration, unless it is too late. Raises `VmError`."""

    def stays(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if owner is None or owner.phase is not Phase.MIGRATING:
            raise VmError(f"{name} is not migrating", hint=f"see `plasma vm show {name}`")
        return msgspec.structs.replace(spec, migrations=spec.migrations + 1, migrate_to=owner.host)

    return await update_spec(client, name, stays)


async def change(
    client: "Client",
    name: str,
    *,
    cpus: int | None = None,
    memory_mib: int | None = None,
    priority: int | None = None,
    after: Iterable[str] | None = None,
    spread: str | None = None,
    network: str | None = None,
    screen: bool | None = None,
    hardware: int | None = None,
    cpu_model: str | None = None,
    disk_bytes: int | None = None,
    cloud_init: CloudInit | Callable[[CloudInit | None], CloudInit] | None = None,
    configuration: Configuration | Callable[[VmSpec], Configuration] = _UNCHANGED,
    warn: Warn = None,
    dry_run: bool = False,
    also: Also = None,
) -> VmSpec:
    """Change the given settings. Raises `VmError` or `ConfigError`.

    ``cloud_init`` and ``configuration`` may be functions of the stored state, which are called again after a conflict.
    A running guest gets new disk sizes and hot-pluggable devices at once, and other hardware at its next start.
    """
    project = project_of(name)
    card = None if network is None else _stored_network(network, project)
    wanted = {
        "cpus": cpus,
        "memory_mib": memory_mib,
        "priority": priority,
        "after": None if after is None else await _check_after(client, name, after),
        "spread": spread,
        "network": None if card is None else card.network,
        "segment": None if card is None else card.segment,
        "screen": screen,
        "hardware": None if hardware is None else _check_hardware(hardware),
    }

    async def changed(before: VmSpec, owner: Owner | None) -> tuple[VmSpec, Txn]:
        now = await read_allocator(client, project)  # It is read after the spec, so it has every volume of the spec.
        copies = now.placement.places.copies.get(before.disk)
        spec = msgspec.structs.replace(before, **{field: value for field, value in wanted.items() if value is not None})
        if card is not None:  # First, so that the allocation cannot tell about a network that is not allowed.
            _check_network(now, before, card.segment)
        segment, txn = await _allocate(client, name, card.segment if card is not None else "")
        spec = msgspec.structs.replace(spec, segment=segment or spec.segment)
        if cpu_model is not None:
            spec = msgspec.structs.replace(spec, cpu_model=check_model(cpu_model, hosts_that_count(now.inventory)))
        if disk_bytes and disk_bytes != before.disk_bytes:
            before_bytes = (copies.size_bytes if copies else 0) or before.disk_bytes
            spec = msgspec.structs.replace(spec, disk_bytes=grown_size("the root disk", disk_bytes, before_bytes))
        settings = configuration(before) if callable(configuration) else configuration
        pool = now.inventory.pools.get(spec.pool)
        spec = configure(spec, settings, copies.volumes if copies else {}, pool.images if pool else ())
        for refusal in image_refusals(before, spec, await snapshot_projects(client, before, spec)):
            raise NotAllowedInProject(refusal.problem, hint=refusal.hint)
        spec = now.sized(before, spec)
        seed = cloud_init(await stored_seed(client, before)) if callable(cloud_init) else cloud_init
        if seed is not None and digest(check_size(seed)) != before.cloud_init:
            if not before.cloud_init and owner is not None and _may_run(owner):
                raise VmRuns(f"{name} runs without a cloud-init disk", hint=f"stop {name} first")
            is_new = not is_same_text(seed, await stored_seed(client, before))
            instance_id = f"{spec.uuid}-{digest(seed)}" if is_new else spec.instance_id
            spec = msgspec.structs.replace(spec, cloud_init=digest(seed), instance_id=instance_id)
            txn = txn.then(put(records.SEEDS + name, records.encode_record(seed)))
        await _admit(client, now, before, spec, warn, new_seed=spec.cloud_init != before.cloud_init)
        return spec, _joined(txn, now.transaction(spec), also(spec) if also else Txn())

    async with in_turn(client):
        return await _write(client, name, changed, dry_run=dry_run)


async def stop(client: "Client", name: str, *, force: bool = False) -> VmSpec:
    """Ask the guest to shut down; with ``force``, cut its power. Raises `VmError`."""

    def stopped(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        return msgspec.structs.replace(spec, running=False, force=force)

    return await update_spec(client, name, stopped)


def _may_run(owner: Owner) -> bool:
    """Return whether a guest may exist. This includes a migrated guest that is waiting for its fence."""
    return owner.phase in records.HAS_GUEST or (owner.phase is Phase.FENCING and owner.generation > 1)


async def delete(client: "Client", name: str, *, force: bool = False, also: Also = None) -> VmSpec:
    """Delete a VM and its disk. A running VM requires ``force``. Raises `VmError`."""

    def deleted(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if owner is not None and _may_run(owner) and not force:
            raise VmRuns(
                f"{name} is {owner.phase.value}, and its disk would be deleted with it",
                hint=f"stop {name} first, or force the deletion",
            )
        return msgspec.structs.replace(spec, running=False, force=True, deleted=True)

    return await update_spec(client, name, deleted, also)


async def update_spec(
    client: "Client", name: str, change: Callable[[VmSpec, Owner | None], VmSpec], also: Also = None
) -> VmSpec:
    """Update a VM's spec by compare-and-swap, retrying on conflicts, and return the spec that was written."""

    async def changed(spec: VmSpec, owner: Owner | None) -> tuple[VmSpec, Txn]:
        spec = change(spec, owner)
        return spec, also(spec) if also else Txn()

    return await _write(client, name, changed)


async def _write(
    client: "Client",
    name: str,
    change: Callable[[VmSpec, Owner | None], Awaitable[tuple[VmSpec, Txn]]],
    *,
    dry_run: bool = False,
) -> VmSpec:
    """Do the work of `update_spec`. ``change`` also returns the rest of the transaction."""
    key, owner_key = records.VMS + check_name(name), records.OWNERS + name
    sent: VmSpec | None = None
    unknown: OutcomeUnknown | None = None
    lost = 0
    for attempt in range(_ATTEMPTS):
        await back_off(attempt)
        with still_unknown(unknown):
            view = await _read(client, key, owner_key, prefix=False)
        spec = _legible(view.get(key), VmSpec)
        if unknown is not None and sent is not None and (spec == sent or (spec is None and sent.deleted)):
            return sent  # the write was applied; only the response was lost
        if spec is None and key in view:
            raise VmError(f"the record of {name} cannot be read", hint=f"see `plasma kv get {key}`")
        if spec is None:
            raise no_such_vm(name, (await read_inventory(client)).vms)
        if spec.deleted:
            raise NoSuchVm(f"{name} is being deleted")
        with still_unknown(unknown):
            sent, txn = await change(spec, _legible(view.get(owner_key), Owner))
        if dry_run:
            return sent
        txn = txn.when(mod_revision(key) == view[key].mod_revision).then(put(key, records.encode_record(sent)))
        try:
            with still_unknown(unknown):
                if (await client.txn(txn)).succeeded:
                    return sent
        except OutcomeUnknown as error:
            unknown, lost = error, lost + 1
            if lost == _UNKNOWN_ATTEMPTS:
                break
    if unknown is not None:
        raise unknown
    raise Busy(f"the change to {name} kept conflicting with concurrent changes", hint="try again")


def no_such_vm(name: str, names: Iterable[str]) -> NoSuchVm:
    """Build the error for an unknown VM, with a spelling suggestion from the same project."""
    own = {short_name(each): each for each in names if project_of(each) == project_of(name)}
    close = [own[each] for each in difflib.get_close_matches(short_name(name), own, n=1)]
    return NoSuchVm(f"there is no VM {name!r}", hint=f"did you mean {close[0]!r}?" if close else "see `plasma vm list`")


def no_such_host(name: str, names: Iterable[str]) -> NoSuchHost:
    """Build the error for an unknown host, with a spelling suggestion."""
    close = difflib.get_close_matches(name, names, n=1)
    hint = f"did you mean {close[0]!r}?" if close else "see `plasma host list`"
    return NoSuchHost(f"there is no host {name!r}", hint=hint)


async def _check_after(client: "Client", name: str, after: Iterable[str]) -> tuple[str, ...]:
    """Validate and deduplicate start dependencies. They must exist now, but may safely be deleted later."""
    names = tuple(dict.fromkeys(qualify(each, project_of(name)) for each in after))
    for each in names:
        if project_of(each) != project_of(name):
            raise NotAllowedInProject(f"{name} cannot be started after {each}, which is not in its project")
    if name in names:
        raise VmError(f"{name} cannot be started after itself")
    there = [key.removeprefix(records.VMS) for key in await _read(client, records.VMS)] if names else []
    for each in names:
        if each not in there:
            raise no_such_vm(each, there)
    return names


def _check_image(inventory: Inventory, image: str, pool: str, disk_bytes: int, project: str) -> PoolRecord:
    """Refuse a missing or unbootable image, and return the record of its pool."""
    pools = inventory.pools
    if pool not in pools:
        hint = f"online pools: {', '.join(pools)}" if pools else "start one with `plasma pool serve`"
        raise NoSuchPool(f"the pool {pool!r} is offline or does not exist", hint=hint)
    record = pools[pool]
    if image == BLANK and image not in record.images:
        if not disk_bytes:
            raise NoSuchImage("a blank disk needs a size", hint="give one, such as 20GiB")
    elif (record.images and image not in record.images) or not usable_from(image, project):
        hint = f"available: {', '.join(usable_images(record.images, project))}"
        raise NoSuchImage(f"the pool {pool!r} has no image {image!r}", hint=hint)
    if image in record.unbootable:
        problem, _, hint = record.unbootable[image].partition("; ")
        raise UnbootableImage(problem, hint=hint or None)
    return record


def _taken(name: str, there: VmSpec | None) -> NameTaken:
    if there is not None and not there.deleted:
        return NameTaken(f"VM {name!r} already exists", hint=f"see `plasma vm show {name}`, or choose another name")
    return NameTaken(f"VM {name!r} is still being deleted", hint="try again in a moment, or choose another name")


async def _read(client: "Client", *keys: str, prefix: bool = True) -> dict[str, "KeyValue"]:
    """Read keys or prefixes at one revision, sorted by key."""
    answer = await client.txn(Txn().then(*(get(key, prefix=prefix) for key in keys)))
    found = [kv for result in answer.responses if isinstance(result, RangeResult) for kv in result]
    return {kv.key.decode(errors="surrogateescape"): kv for kv in sorted(found, key=lambda kv: kv.key)}


def _legible(kv: "KeyValue | None", kind: type[records.Record]) -> records.Record | None:
    try:
        return None if kv is None else records.decode_record(kv.value, kind)
    except msgspec.MsgspecError:
        return None
