"""User operations on VMs: launch, start, stop, migrate, delete and read.

Each operation writes the desired state to the VM's `VmSpec` and returns; the controller does the work. Writes use
compare-and-swap, so concurrent changes are not lost. If the response to a write is lost, the record is read again, so
that a call either succeeds or fails with an error that states what is known.
"""

import difflib
import re
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.client import OutcomeUnknown, RangeResult, Txn, get, missing, mod_revision, put, still_unknown
from plasmacloud.common.network_model.addresses import ATTEMPTS, Allocation, allocate, back_off
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.cloud_init import check_size, digest
from plasmacloud.vmc.model.hardware import NEWEST, OLDEST, VERSIONS, default_version
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.model.network_names import is_switched, new_uuid, stored
from plasmacloud.vmc.model.records import CloudInit, Move, Owner, Phase, PoolRecord, VmSpec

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
_ATTEMPTS: Final = 5
_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")


class VmError(PlasmaError):
    """A request about a VM was refused. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


class BadName(VmError):
    """The name is not a valid VM name."""

    exit_code = ExitCode.USAGE


class NoSuchVm(VmError):
    """There is no VM of this name."""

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


class Busy(VmError):
    """The write kept conflicting with concurrent changes."""


def check_name(name: str) -> str:
    """Return ``name`` if it is a valid VM name, which is also usable as a file, process and host name."""
    if _NAME.fullmatch(name):
        return name
    raise BadName(
        f"{name!r} is not a valid VM name",
        hint="use up to 40 lower-case letters, digits and hyphens, with a letter or digit at both ends",
    )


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
    cloud_init: CloudInit | None = None,
) -> VmSpec:
    """Create a VM. The arguments are those of `WantedVm`. Raises `VmError`.

    Without ``memory_mib`` the VM gets `DEFAULT_MEMORY_MIB`, or more if the pool says so for its image. Without
    ``hardware`` it gets the newest hardware version that all hosts support.
    """
    card = stored(network)
    check_name(name)
    min_memory_mib, default_memory_mib = await _check_image(client, image, pool)
    if memory_mib is None:
        memory_mib = max(DEFAULT_MEMORY_MIB, min_memory_mib, default_memory_mib)
    elif memory_mib < min_memory_mib:
        raise VmError(
            f"the image {image!r} does not boot with {memory_mib}MiB of memory",
            hint=f"give {name} at least {min_memory_mib}MiB",
        )
    wanted = VmSpec(
        name=name,
        uuid=new_uuid([spec.uuid for spec in await _read_specs(client)]),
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
        hardware=await _default_hardware(client) if hardware is None else _check_hardware(hardware),
        cloud_init=digest(check_size(cloud_init)) if cloud_init is not None else "",
        created_ns=time.time_ns(),
    )
    key, owner = records.VMS + name, records.OWNERS + name
    for attempt in range(ATTEMPTS):
        await back_off(attempt)
        segment, txn = await _allocate(client, name, card.segment)
        wanted = msgspec.structs.replace(wanted, segment=segment)
        txn = txn.when(missing(key), missing(owner)).then(put(key, records.encode_record(wanted)))
        if cloud_init is not None:
            txn = txn.then(put(records.SEEDS + name, records.encode_record(cloud_init)))
        try:
            succeeded = (await client.txn(txn)).succeeded
        except OutcomeUnknown as unknown:
            with still_unknown(unknown):  # safe to retry: at most one of the two attempts can succeed
                succeeded = (await client.txn(txn)).succeeded
        view = {} if succeeded else await _read(client, key, owner, prefix=False)
        there = _legible(view.get(key), VmSpec)
        if succeeded or (there is not None and there.uuid == wanted.uuid):
            return wanted
        if view or not is_switched(card.segment):
            raise _taken(name, there)
    raise Busy(f"address allocation on {network} kept conflicting with other requests", hint="try again")


async def _default_hardware(client: "Client") -> int:
    """Return the default hardware version. Hosts that are down may never return, so they count only if all are."""
    hosts = InventoryReader().read(await _read(client, records.HOSTS, records.ALIVE)).hosts.values()
    alive = [host for host in hosts if host.lease is not None]
    return default_version(host.record.hardware for host in alive or hosts if host.record is not None)


def _check_hardware(version: int) -> int:
    if version not in VERSIONS:
        raise VmError(f"there is no hardware version {version}", hint=f"this release supports {OLDEST} to {NEWEST}")
    return version


async def _allocate(client: "Client", vm: str, segment: str) -> Allocation:
    """Allocate an address if ``segment`` names a network with a subnet."""
    try:
        return await allocate(client, vm, segment) if is_switched(segment) else Allocation(segment, Txn())
    except NetworkError as error:
        raise VmError(str(error), hint=error.hint) from error


async def start(client: "Client", name: str) -> VmSpec:
    """Start a VM, or resume it if it is paused. Raises `VmError`."""

    def started(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        return msgspec.structs.replace(spec, running=True, force=False, paused=False, starts=spec.starts + 1)

    return await _change(client, name, started)


async def pause(client: "Client", name: str, *, paused: bool = True) -> VmSpec:
    """Pause a VM until it is resumed, started or restarted. With ``paused=False``, resume it. Raises `VmError`."""

    def stands(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        if not spec.running:
            raise VmStopped(f"{name} is stopped", hint=f"start it with `plasma vm start {name}`")
        return msgspec.structs.replace(spec, paused=paused)

    return await _change(client, name, stands)


async def restart(client: "Client", name: str) -> VmSpec:
    """Shut a VM down and start it again, on the same host if it still fits. Raises `VmError`."""

    def restarted(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        if not spec.running:
            raise VmStopped(f"{name} is stopped", hint=f"start it with `plasma vm start {name}`")
        return msgspec.structs.replace(spec, restarts=spec.restarts + 1, force=False, paused=False)

    return await _change(client, name, restarted)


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

    return await _change(client, name, migrated)


async def stay(client: "Client", name: str) -> VmSpec:
    """Cancel a VM's migration, unless it is too late. Raises `VmError`."""

    def stays(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if owner is None or owner.phase is not Phase.MIGRATING:
            raise VmError(f"{name} is not migrating", hint=f"see `plasma vm show {name}`")
        return msgspec.structs.replace(spec, migrations=spec.migrations + 1, migrate_to=owner.host)

    return await _change(client, name, stays)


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
) -> VmSpec:
    """Change the given settings. A running VM gets a new size, network, screen or hardware version at its next start.

    Raises `VmError`.
    """
    card = None if network is None else stored(network)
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

    def changed(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        return msgspec.structs.replace(spec, **{field: value for field, value in wanted.items() if value is not None})

    return await _change(client, name, changed, joins=card.segment if card is not None else "")


async def stop(client: "Client", name: str, *, force: bool = False) -> VmSpec:
    """Ask the guest to shut down; with ``force``, cut its power. Raises `VmError`."""

    def stopped(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        return msgspec.structs.replace(spec, running=False, force=force)

    return await _change(client, name, stopped)


def _may_run(owner: Owner) -> bool:
    """Return whether a guest may exist. This includes a migrated guest that is waiting for its fence."""
    return owner.phase in records.HAS_GUEST or (owner.phase is Phase.FENCING and owner.generation > 1)


async def delete(client: "Client", name: str, *, force: bool = False) -> VmSpec:
    """Delete a VM and its disk. A running VM requires ``force``. Raises `VmError`."""

    def deleted(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if owner is not None and _may_run(owner) and not force:
            raise VmRuns(
                f"{name} is {owner.phase.value}, and its disk would be deleted with it",
                hint=f"stop {name} first, or force the deletion",
            )
        return msgspec.structs.replace(spec, running=False, force=True, deleted=True)

    return await _change(client, name, deleted)


async def _change(
    client: "Client", name: str, change: Callable[[VmSpec, Owner | None], VmSpec], *, joins: str = ""
) -> VmSpec:
    """Update a VM's spec by compare-and-swap, retrying on conflicts, and return the spec that was written.

    ``joins`` names a network on which to allocate an address.
    """
    key, owner_key = records.VMS + check_name(name), records.OWNERS + name
    sent: VmSpec | None = None
    unknown: OutcomeUnknown | None = None
    for _ in range(_ATTEMPTS):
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
        sent = change(spec, _legible(view.get(owner_key), Owner))
        with still_unknown(unknown):
            segment, txn = await _allocate(client, name, joins)
        sent = msgspec.structs.replace(sent, segment=segment or sent.segment)
        txn = txn.when(mod_revision(key) == view[key].mod_revision).then(put(key, records.encode_record(sent)))
        try:
            with still_unknown(unknown):
                if (await client.txn(txn)).succeeded:
                    return sent
        except OutcomeUnknown as error:
            unknown = error
    if unknown is not None:
        raise unknown
    raise Busy(f"the change to {name} kept conflicting with concurrent changes", hint="try again")


def no_such_vm(name: str, names: Iterable[str]) -> NoSuchVm:
    """Build the error for an unknown VM, with a spelling suggestion."""
    close = difflib.get_close_matches(name, names, n=1)
    return NoSuchVm(f"there is no VM {name!r}", hint=f"did you mean {close[0]!r}?" if close else "see `plasma vm list`")


def no_such_host(name: str, names: Iterable[str]) -> NoSuchHost:
    """Build the error for an unknown host, with a spelling suggestion."""
    close = difflib.get_close_matches(name, names, n=1)
    hint = f"did you mean {close[0]!r}?" if close else "see `plasma host list`"
    return NoSuchHost(f"there is no host {name!r}", hint=hint)


async def _check_after(client: "Client", name: str, after: Iterable[str]) -> tuple[str, ...]:
    """Validate and deduplicate start dependencies. They must exist now, but may safely be deleted later."""
    names = tuple(dict.fromkeys(after))
    if name in names:
        raise VmError(f"{name} cannot be started after itself")
    there = [key.removeprefix(records.VMS) for key in await _read(client, records.VMS)] if names else []
    for each in names:
        if each not in there:
            raise no_such_vm(each, there)
    return names


async def _read_specs(client: "Client") -> list[VmSpec]:
    """Read the specs of all VMs, skipping any that cannot be decoded."""
    found = [_legible(kv, VmSpec) for kv in (await _read(client, records.VMS)).values()]
    return [spec for spec in found if spec is not None]


async def _check_image(client: "Client", image: str, pool: str) -> tuple[int, int]:
    """Refuse a missing or unbootable image. Return its minimum and default MiB of memory, each 0 if unknown."""
    pools = {key.removeprefix(records.POOLS): kv for key, kv in (await _read(client, records.POOLS)).items()}
    if pool not in pools:
        hint = f"online pools: {', '.join(sorted(pools))}" if pools else "start one with `plasma pool serve`"
        raise NoSuchPool(f"the pool {pool!r} is offline or does not exist", hint=hint)
    record = _legible(pools[pool], PoolRecord)
    if record is not None and record.images and image not in record.images:
        raise NoSuchImage(f"the pool {pool!r} has no image {image!r}", hint=f"available: {', '.join(record.images)}")
    if record is not None and image in record.unbootable:
        problem, _, hint = record.unbootable[image].partition("; ")
        raise UnbootableImage(problem, hint=hint or None)
    if record is None:
        return 0, 0
    return record.min_memory_mib.get(image, 0), record.default_memory_mib.get(image, 0)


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
