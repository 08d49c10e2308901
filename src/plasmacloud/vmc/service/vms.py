"""What users ask for: launch, start, stop and delete a VM, and see what there is.

Each function writes what the user wants into the VM's `VmSpec` and returns; the controller does the rest. A write
compares the record that it changes, so two users who change a VM at once do not lose each other's words. When the
answer to a write is lost, the record is read again: a call succeeds, or fails with an error that says what is known.
"""

import difflib
import re
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.client import OutcomeUnknown, RangeResult, Txn, get, missing, mod_revision, put, still_unknown
from plasmacloud.common.network_model.addresses import ATTEMPTS, Allocation, allocate, give_way
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.cloud_init import check_size, digest
from plasmacloud.vmc.model.hardware import NEWEST, OLDEST, VERSIONS, default_version
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.model.records import CloudInit, Move, Owner, Phase, PoolRecord, VmSpec
from plasmacloud.vmc.network.names import is_switched, new_uuid, stored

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
"""All that an `Inventory` is made of."""
DEFAULT_MEMORY_MIB: Final = 64
_ATTEMPTS: Final = 5
_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")


class VmError(PlasmaError):
    """A request about a VM was refused. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


class BadName(VmError):
    """The name cannot be used."""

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
    """No pool of this name is there."""


class NoSuchImage(VmError):
    """The pool has no such image."""


class UnbootableImage(VmError):
    """A VM with this image would never get past its firmware."""


class VmRuns(VmError):
    """What was asked for needs a VM that is stopped."""


class VmStopped(VmError):
    """What was asked for needs a VM that runs."""


class Busy(VmError):
    """Others change the VM all the time."""


def check_name(name: str) -> str:
    """The name, if a VM can have it: also as the name of a file, of a process and of a machine in a network."""
    if _NAME.fullmatch(name):
        return name
    raise BadName(
        f"{name!r} cannot be the name of a VM",
        hint="use up to 40 small letters, digits and hyphens, with a letter or digit at both ends",
    )


async def read_inventory(client: "Client") -> Inventory:
    """Hosts, pools and VMs as of one revision."""
    return InventoryReader().read(await _read(client, *PREFIXES))


async def read_moves(client: "Client", vm: str) -> tuple[Move, ...]:
    """How the last generations of a VM came about, the newest last. Those that cannot be read are left out."""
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
        await give_way(attempt)
        segment, txn = await _allocate(client, name, card.segment)
        wanted = msgspec.structs.replace(wanted, segment=segment)
        txn = txn.when(missing(key), missing(owner)).then(put(key, records.encode_record(wanted)))
        if cloud_init is not None:
            txn = txn.then(put(records.SEEDS + name, records.encode_record(cloud_init)))
        try:
            succeeded = (await client.txn(txn)).succeeded
        except OutcomeUnknown as unknown:
            with still_unknown(unknown):  # once more: at most one of the two can succeed
                succeeded = (await client.txn(txn)).succeeded
        view = {} if succeeded else await _read(client, key, owner, prefix=False)
        there = _legible(view.get(key), VmSpec)
        if succeeded or (there is not None and there.uuid == wanted.uuid):
            return wanted
        if view or not is_switched(card.segment):
            raise _taken(name, there)
    raise Busy(f"others take the addresses of {network} all the time", hint="try again")


async def _default_hardware(client: "Client") -> int:
    """The record of a host that is down counts only if no host is alive, because it may never come back."""
    hosts = InventoryReader().read(await _read(client, records.HOSTS, records.ALIVE)).hosts.values()
    alive = [host for host in hosts if host.lease is not None]
    return default_version(host.record.hardware for host in alive or hosts if host.record is not None)


def _check_hardware(version: int) -> int:
    if version not in VERSIONS:
        raise VmError(f"there is no hardware version {version}", hint=f"this release knows {OLDEST} to {NEWEST}")
    return version


async def _allocate(client: "Client", vm: str, segment: str) -> Allocation:
    """An address, if that is the name of a network with a subnet."""
    try:
        return await allocate(client, vm, segment) if is_switched(segment) else Allocation(segment, Txn())
    except NetworkError as error:
        raise VmError(str(error), hint=error.hint) from error


async def start(client: "Client", name: str) -> VmSpec:
    """Let it run; one that runs already goes on. Raises `VmError`."""

    def started(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        return msgspec.structs.replace(spec, running=True, force=False, paused=False, starts=spec.starts + 1)

    return await _change(client, name, started)


async def pause(client: "Client", name: str, *, paused: bool = True) -> VmSpec:
    """Have its processors stand still until it is resumed, started or restarted; or not any more. Raises `VmError`."""

    def stands(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        if not spec.running:
            raise VmStopped(f"{name} is stopped", hint=f"`plasma vm start {name}` starts it")
        return msgspec.structs.replace(spec, paused=paused)

    return await _change(client, name, stands)


async def restart(client: "Client", name: str) -> VmSpec:
    """Have the guest shut down and start anew, on the same host if there is room. Raises `VmError`."""

    def restarted(spec: VmSpec, _owner: Owner | None) -> VmSpec:
        if not spec.running:
            raise VmStopped(f"{name} is stopped", hint=f"`plasma vm start {name}` starts it")
        return msgspec.structs.replace(spec, restarts=spec.restarts + 1, force=False, paused=False)

    return await _change(client, name, restarted)


async def migrate(client: "Client", name: str, to: str = "", *, with_disk: bool = False) -> VmSpec:
    """Have a running VM move to another host, or to the one named, without a pause that its guest notices.

    Where it is under way to another one, that is broken off. ``with_disk``: as `VmSpec.local_disk`. Raises `VmError`.
    """
    if to and to not in (hosts := (await read_inventory(client)).hosts):
        raise no_such_host(to, hosts)

    def migrated(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if not spec.running or owner is None or owner.phase not in (Phase.RUNNING, Phase.MIGRATING):
            state = owner.phase.value if owner is not None else Phase.STOPPED.value
            raise VmStopped(f"{name} is {state}, and only a VM that runs can move", hint=f"see `plasma vm show {name}`")
        return msgspec.structs.replace(spec, migrations=spec.migrations + 1, migrate_to=to, local_disk=with_disk)

    return await _change(client, name, migrated)


async def stay(client: "Client", name: str) -> VmSpec:
    """Break off its move to another host, if that is not too late. Raises `VmError`."""

    def stays(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if owner is None or owner.phase is not Phase.MIGRATING:
            raise VmError(f"{name} is not on its way to another host", hint=f"see `plasma vm show {name}`")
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
    """Change what is given. A running VM gets a new size, network, screen or hardware version at its next start.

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
    """Also between two hosts: the guest of a migration waits there with its memory."""
    return owner.phase in records.HAS_GUEST or (owner.phase is Phase.FENCING and owner.generation > 1)


async def delete(client: "Client", name: str, *, force: bool = False) -> VmSpec:
    """Remove a VM with its disk: one that does not run, or any with ``force``. Raises `VmError`."""

    def deleted(spec: VmSpec, owner: Owner | None) -> VmSpec:
        if owner is not None and _may_run(owner) and not force:
            raise VmRuns(
                f"{name} is {owner.phase.value}, and its disk would be deleted with it",
                hint=f"stop {name} first, or force it",
            )
        return msgspec.structs.replace(spec, running=False, force=True, deleted=True)

    return await _change(client, name, deleted)


async def _change(
    client: "Client", name: str, change: Callable[[VmSpec, Owner | None], VmSpec], *, joins: str = ""
) -> VmSpec:
    """Write another specification, if nobody else does meanwhile; else look again. Returns what is written.

    ``joins``: the network that it is to be on from now.
    """
    key, owner_key = records.VMS + check_name(name), records.OWNERS + name
    sent: VmSpec | None = None
    unknown: OutcomeUnknown | None = None
    for _ in range(_ATTEMPTS):
        with still_unknown(unknown):
            view = await _read(client, key, owner_key, prefix=False)
        spec = _legible(view.get(key), VmSpec)
        if unknown is not None and sent is not None and (spec == sent or (spec is None and sent.deleted)):
            return sent  # it has arrived, only the answer was lost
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
    raise Busy(f"{name} is being changed by others all the time", hint="try again")


def no_such_vm(name: str, names: Iterable[str]) -> NoSuchVm:
    """The error, with the name that was perhaps meant."""
    close = difflib.get_close_matches(name, names, n=1)
    return NoSuchVm(f"there is no VM {name!r}", hint=f"did you mean {close[0]!r}?" if close else "see `plasma vm list`")


def no_such_host(name: str, names: Iterable[str]) -> NoSuchHost:
    """The error, with the name that was perhaps meant."""
    close = difflib.get_close_matches(name, names, n=1)
    hint = f"did you mean {close[0]!r}?" if close else "see `plasma host list`"
    return NoSuchHost(f"there is no host {name!r}", hint=hint)


async def _check_after(client: "Client", name: str, after: Iterable[str]) -> tuple[str, ...]:
    """Names of other VMs, each once. A wrong one is told at once; one that is deleted later does no harm."""
    names = tuple(dict.fromkeys(after))
    if name in names:
        raise VmError(f"{name} cannot be started after itself")
    there = [key.removeprefix(records.VMS) for key in await _read(client, records.VMS)] if names else []
    for each in names:
        if each not in there:
            raise no_such_vm(each, there)
    return names


async def _read_specs(client: "Client") -> list[VmSpec]:
    """Of all VMs whose records can be read."""
    found = [_legible(kv, VmSpec) for kv in (await _read(client, records.VMS)).values()]
    return [spec for spec in found if spec is not None]


async def _check_image(client: "Client", image: str, pool: str) -> tuple[int, int]:
    """Refuse a missing or unbootable image. Return its minimum and default MiB of memory, each 0 if unknown."""
    pools = {key.removeprefix(records.POOLS): kv for key, kv in (await _read(client, records.POOLS)).items()}
    if pool not in pools:
        hint = f"there are: {', '.join(sorted(pools))}" if pools else "`plasma pool serve` runs one"
        raise NoSuchPool(f"the pool {pool!r} is not there", hint=hint)
    record = _legible(pools[pool], PoolRecord)
    if record is not None and record.images and image not in record.images:
        raise NoSuchImage(f"the pool {pool!r} has no image {image!r}", hint=f"it has: {', '.join(record.images)}")
    if record is not None and image in record.unbootable:
        problem, _, hint = record.unbootable[image].partition("; ")
        raise UnbootableImage(problem, hint=hint or None)
    if record is None:
        return 0, 0
    return record.min_memory_mib.get(image, 0), record.default_memory_mib.get(image, 0)


def _taken(name: str, there: VmSpec | None) -> NameTaken:
    if there is not None and not there.deleted:
        return NameTaken(f"there is a VM {name!r} already", hint=f"`plasma vm show {name}`; or take another name")
    return NameTaken(f"a VM {name!r} is still being deleted", hint="try again in a moment, or take another name")


async def _read(client: "Client", *keys: str, prefix: bool = True) -> dict[str, "KeyValue"]:
    """All of them as of one revision, in the order of their keys."""
    answer = await client.txn(Txn().then(*(get(key, prefix=prefix) for key in keys)))
    found = [kv for result in answer.responses if isinstance(result, RangeResult) for kv in result]
    return {kv.key.decode(errors="surrogateescape"): kv for kv in sorted(found, key=lambda kv: kv.key)}


def _legible(kv: "KeyValue | None", kind: type[records.Record]) -> records.Record | None:
    try:
        return None if kv is None else records.decode_record(kv.value, kind)
    except msgspec.MsgspecError:
        return None
