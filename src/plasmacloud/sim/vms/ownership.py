"""A model of VM ownership with one VM, two hosts, one pool and two controllers.

Every actor acts on what it read earlier. The hosts and the pool do only what `plasmacloud.vmc.model.records` requires,
so a host that has lost its lease keeps running and writing. Controllers keep no state and hold no election: anything
can happen between a controller's read and the arrival of its transaction.

A `World` is an immutable state. `steps` yields its successors, `wrong` names a violated invariant, and `Calm` checks
that the world converges once the faults end.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple

import msgspec

from plasmacloud.client.ops import CompareTarget, Delete, Put, Relation, Txn
from plasmacloud.client.types import KeyValue
from plasmacloud.control.conditions import Condition, Effect, encode_report, report_key
from plasmacloud.control.reconciler import Reconciler
from plasmacloud.sim.vms.cluster import PLAIN_SETTINGS
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.host_health import HEARTBEAT_SOURCE
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import (
    Departure,
    Drain,
    HostLease,
    HostRecord,
    Owner,
    Phase,
    Report,
    RunState,
    VmSpec,
    decode_record,
    encode_record,
)
from plasmacloud.vmc.model.storage_records import Export, PoolRecord

VM = "web"
UUID = "u"
SPEC, OWNER, EXPORT, REPORT, DEPARTURE = (
    prefix + VM for prefix in (records.VMS, records.OWNERS, records.EXPORTS, records.REPORTS, records.DEPARTURES)
)
HOSTS = ("h1", "h2")
LEASES = tuple(records.ALIVE + host for host in HOSTS)
DRAINS = tuple(records.DRAINS + host for host in HOSTS)
CONDITIONS = tuple(report_key(host, HEARTBEAT_SOURCE) for host in HOSTS)
KEYS = (SPEC, OWNER, EXPORT, REPORT, DEPARTURE, *LEASES, *DRAINS, *CONDITIONS)
"""The keys that change and that a controller reads."""

_HEALTHY = encode_report(())
_UNHEALTHY = encode_report([Condition(kind="system-disk", message="hangs", effect=Effect.EVACUATE, blocks_starts=True)])

Values = tuple[bytes | None, ...]  # in the order of KEYS; None: the key does not exist


class Host(NamedTuple):
    """A host: its keeper's incarnation (``life``), and the generations that run, were started or are about to start."""

    life: int = 1
    running: frozenset[int] = frozenset()
    begun: frozenset[int] = frozenset()
    starting: int = 0
    copied: tuple[int, int] | None = None  # a paused source generation, and the generation that received its memory
    arrived: int = 0  # a generation whose memory has arrived here, but which has not run yet
    outdated: bool = False  # the source guest has resumed since its memory was copied


class Pool(NamedTuple):
    """The pool. Generations in ``open`` can write. Since its start, it has closed all below ``closed_below``."""

    open: frozenset[int] = frozenset()
    closed_below: int = 0


class Faults(NamedTuple):
    """How many faults and requests of each kind may still occur."""

    lost_leases: int = 0
    keepers: int = 0
    guests: int = 0
    pools: int = 0
    orders: int = 0  # the user stops or starts the VM
    deletions: int = 0
    drains: int = 0  # the operator drains or undrains a host
    migrations: int = 0
    copies: int = 0  # the memory copy of a migration fails
    pauses: int = 0  # the user pauses or resumes the VM
    conditions: int = 0  # a host becomes unhealthy or recovers; its guests keep running and writing


class World(NamedTuple):
    """The whole state of the model."""

    store: Values
    sent: tuple["Sent", ...]  # one for each controller
    hosts: tuple[Host, ...]
    pool: Pool
    faults: Faults


class Sent(NamedTuple):
    """A transaction in flight. ``unchanged`` has the indexes of the keys that it compares with what was read."""

    unchanged: frozenset[int] = frozenset()
    missing: frozenset[int] = frozenset()
    values: tuple[tuple[int, bytes | None], ...] = ()


NOTHING = Sent()


def new_world(faults: Faults, controllers: int = 2) -> World:
    """Return the initial state, in which a VM has been requested and no controller has seen it."""
    spec = VmSpec(name=VM, uuid=UUID, image="ticker")
    store: Values = (
        encode_record(spec),
        None,
        None,
        None,
        None,
        *(_lease(1) for _ in HOSTS),
        *(None for _ in DRAINS),
        *(_HEALTHY for _ in CONDITIONS),
    )
    return World(store, (NOTHING,) * controllers, tuple(Host() for _ in HOSTS), Pool(), faults)


def read(world: World, key: str, kind: type[records.Record]) -> records.Record | None:
    """Return a record as it is in the store now."""
    value = world.store[KEYS.index(key)]
    return None if value is None else _decode(value, kind)


@cache
def _decode(value: bytes, kind: type[Any]) -> Any:
    return decode_record(value, kind)


@cache
def _lease(life: int) -> bytes:
    return encode_record(HostLease(incarnation=str(life)))


def write(world: World, values: Mapping[str, bytes | None]) -> World:
    return _write(world, tuple((KEYS.index(key), value) for key, value in values.items()))


def _write(world: World, values: tuple[tuple[int, bytes | None], ...]) -> World:
    """Apply a write, and drop the transactions in flight that it dooms because they compare a changed key."""
    store = list(world.store)
    changed = set()
    for at, value in values:
        if value is not None or store[at] is not None:
            store[at] = value
            changed.add(at)
    sent = tuple(NOTHING if each.unchanged & changed else each for each in world.sent)
    return world._replace(store=tuple(store), sent=sent)


# The controllers


class Controllers:
    """Caches the controllers' decisions by store state. ``make`` creates a fresh controller for each decision."""

    def __init__(self, *make: Callable[[], Reconciler]) -> None:
        self._make = make
        self._known: dict[tuple[int, Values], Sent] = {}

    def decide(self, which: int, store: Values) -> Sent:
        """Return the transaction that controller ``which`` sends after reading this state."""
        if (which, store) not in self._known:
            writes = self._make[which]().decide(_view(store), 1000.0).writes
            assert len(writes) <= 1, "the model has only one VM"
            self._known[which, store] = _sent(writes[0].txn) if writes else NOTHING
        return self._known[which, store]


def _view(store: Values) -> dict[str, KeyValue]:
    """Return the store as a controller reads it, with every key at revision 2."""
    values = PLAIN_SETTINGS | {key: value for key, value in zip(KEYS, store, strict=True) if value is not None}
    values[records.POOLS + "default"] = encode_record(PoolRecord(name="default", address="storage:10809"))
    for host, lease in zip(HOSTS, LEASES, strict=True):
        if lease in values:
            life = _decode(values[lease], HostLease).incarnation
            values[records.HOSTS + host] = encode_record(_host_record(host, life))
    return {key: KeyValue(key.encode(), value, 2, 2, 1, 0) for key, value in sorted(values.items())}


def _host_record(host: str, incarnation: str) -> HostRecord:
    return HostRecord(
        name=host, incarnation=incarnation, boot_id="b", accelerator="tcg", qemu="7", cpus=1, memory_mib=64
    )


def _sent(txn: Txn) -> Sent:
    """Reduce a transaction to what the model needs."""
    for compare in txn.compares:
        assert compare.relation is Relation.EQUAL
        assert compare.target in (CompareTarget.MOD, CompareTarget.CREATE)
    compared = [(KEYS.index(compare.key.decode()), compare.operand) for compare in txn.compares]
    values = []
    for op in txn.success:
        assert isinstance(op, Put | Delete)
        if op.key.decode() in KEYS:
            values.append((KEYS.index(op.key.decode()), op.value if isinstance(op, Put) else None))
    return Sent(
        frozenset(at for at, revision in compared if revision),
        frozenset(at for at, revision in compared if not revision),
        tuple(values),
    )


def _controller_steps(world: World, controllers: Controllers) -> Iterator[tuple[str, World]]:
    for which, sent in enumerate(world.sent):
        if sent == NOTHING:
            decided = controllers.decide(which, world.store)
            yield f"controller {which} decides", world._replace(sent=_with(world.sent, which, decided))
        else:
            arrived = world._replace(sent=_with(world.sent, which, NOTHING))
            if all(world.store[at] is None for at in sent.missing):
                arrived = _write(arrived, sent.values)
            yield f"the transaction of controller {which} arrives", arrived


# The hosts


def _host_steps(world: World, at: int) -> Iterator[tuple[str, World]]:
    """Yield the steps that a healthy host can take."""
    name, host = HOSTS[at], world.hosts[at]
    owner = read(world, OWNER, Owner)
    if world.store[KEYS.index(LEASES[at])] != _lease(host.life):
        yield f"{name} takes a lease", write(world, {LEASES[at]: _lease(host.life)})
    ours = owner is not None and (owner.host, owner.incarnation) == (name, str(host.life))
    yield from _migration_steps(world, at, owner, ours=ours)
    to_start = owner is not None and ours and owner.phase is Phase.STARTING and owner.generation != host.arrived
    if owner and to_start and owner.generation not in host.begun:
        yield f"{name} is told to start", _with_host(world, at, host._replace(starting=owner.generation))
    if host.starting:
        more = {host.starting}
        begun = host._replace(running=host.running | more, begun=host.begun | more, starting=0)
        yield f"{name} starts generation {host.starting}", _with_host(world, at, begun)
    mine = {owner.generation} if owner and ours and owner.phase is not Phase.STOPPING else set()
    if host.running - mine:
        yield f"{name} ends what is not wanted", _with_host(world, at, host._replace(running=host.running & mine))
    if owner and ours and owner.phase is Phase.STOPPING and not host.running and not host.copied:
        said = _report(name, owner.generation, RunState.ENDED, clean=True)
        yield f"{name} reports that it has ended", write(world, {REPORT: said})
    for generation in host.begun - ({host.copied[0]} if host.copied else set()):
        state = _running_state(world) if generation in host.running else RunState.ENDED
        if owner and ours and generation == owner.generation and owner.phase is not Phase.STOPPING:
            said = _report(name, generation, state)
            yield f"{name} reports generation {generation} {state.value}", write(world, {REPORT: said})


def _running_state(world: World) -> RunState:
    spec = read(world, SPEC, VmSpec)
    return RunState.PAUSED if spec is not None and spec.paused else RunState.RUNNING


@cache
def _report(host: str, generation: int, state: RunState, clean: bool = False) -> bytes:
    return encode_record(Report(uuid=UUID, generation=generation, host=host, state=state, clean=clean, running_ns=1))


def _migration_steps(world: World, at: int, owner: Owner | None, *, ours: bool) -> Iterator[tuple[str, World]]:
    """Yield a host's steps in a live migration. ``ours`` means that this host owns the VM."""
    if owner is None:
        return
    name, host = HOSTS[at], world.hosts[at]
    migrating = owner.phase is Phase.MIGRATING
    if ours and migrating and owner.generation in host.running:
        there = HOSTS.index(owner.next_host)
        if owner.next_incarnation == str(world.hosts[there].life):
            stopped = host._replace(
                running=host.running - {owner.generation}, copied=(owner.generation, owner.next_generation)
            )
            filled = world.hosts[there]._replace(arrived=owner.next_generation, outdated=False)
            yield (
                f"{name} has copied the guest to {owner.next_host}",
                _with_host(_with_host(world, at, stopped), there, filled),
            )
    if host.copied and ours and migrating and host.copied == (owner.generation, owner.next_generation):
        yield f"{name} says so", write(world, {DEPARTURE: _departure(name, owner.next_generation)})
    if host.copied and not (ours and owner.generation == host.copied[0]):
        yield f"{name} ends the guest that it has copied", _with_host(world, at, host._replace(copied=None))
    elif host.copied and owner.phase is Phase.STOPPING:
        yield f"{name} powers the copied guest down", _with_host(world, at, host._replace(copied=None))
    elif host.copied and (owner.phase is Phase.RUNNING or (migrating and host.copied[1] != owner.next_generation)):
        runs = _with_host(world, at, host._replace(copied=None, running=host.running | {host.copied[0]}))
        hosts = tuple(each._replace(outdated=bool(each.arrived)) for each in runs.hosts)
        yield f"{name} lets the guest go on", runs._replace(hosts=hosts)
    if host.arrived and ours and owner.generation == host.arrived and owner.phase is Phase.STARTING:
        more = {host.arrived}
        on = host._replace(running=host.running | more, begun=host.begun | more, arrived=0)
        yield f"{name} lets generation {host.arrived} go on here", _with_host(world, at, on)
    expected = {owner.next_generation} if migrating and owner.next_host == name else set()
    expected |= {owner.generation} if ours else set()
    if host.arrived and host.arrived not in expected:
        yield f"{name} ends the guest that arrived", _with_host(world, at, host._replace(arrived=0, outdated=False))


@cache
def _departure(host: str, generation: int, problem: str = "") -> bytes:
    return encode_record(
        Departure(uuid=UUID, generation=generation, host=host, complete=not problem, problem=problem, stopped_ns=1)
    )


def _with_host(world: World, at: int, host: Host) -> World:
    return world._replace(hosts=_with(world.hosts, at, host))


# The pool


def _pool_steps(world: World) -> Iterator[tuple[str, World]]:
    """Yield the pool's steps: close older exports, open the new one, and only then publish it."""
    owner, spec, pool = read(world, OWNER, Owner), read(world, SPEC, VmSpec), world.pool
    if owner is None or owner.generation == 0:
        return
    wanted = {owner.generation} if owner.host else set()
    if pool.closed_below < owner.generation or pool.open - wanted:
        closed = Pool(pool.open & wanted, max(pool.closed_below, owner.generation))
        yield f"the pool closes all but {wanted or 'none'}", world._replace(pool=closed)
    if pool.closed_below and owner.host and pool.closed_below not in pool.open:
        opened = pool._replace(open=pool.open | {pool.closed_below})
        yield f"the pool opens {pool.closed_below}", world._replace(pool=opened)
    elif pool.closed_below and owner.host:
        yield f"the pool says {pool.closed_below}", write(world, {EXPORT: _export(pool.closed_below)})
    elif spec is not None and spec.deleted and not pool.open:
        yield "the pool removes the disk", write(world, {EXPORT: _export(owner.generation, disk_removed=True)})


@cache
def _export(generation: int, disk_removed: bool = False) -> bytes:
    name = "" if disk_removed else f"{VM}.g{generation}"
    return encode_record(Export(uuid=UUID, generation=generation, name=name, disk_removed=disk_removed))


# Faults and the user


def _fault_steps(world: World) -> Iterator[tuple[str, World]]:
    left = world.faults
    if left.pools:
        yield "the pool's server restarts", world._replace(pool=Pool(), faults=left._replace(pools=left.pools - 1))
    for at, host in enumerate(world.hosts):
        name = HOSTS[at]
        if left.lost_leases and world.store[KEYS.index(LEASES[at])] is not None:
            faults = left._replace(lost_leases=left.lost_leases - 1)
            yield f"{name} loses its lease and runs on", write(world, {LEASES[at]: None})._replace(faults=faults)
        if left.keepers:
            faults = left._replace(keepers=left.keepers - 1)
            yield f"{name} restarts", _with_host(world, at, Host(host.life + 1))._replace(faults=faults)
        if left.guests and host.running:
            faults = left._replace(guests=left.guests - 1)
            dead = host._replace(running=frozenset())
            yield f"a guest on {name} crashes", _with_host(world, at, dead)._replace(faults=faults)
        owner = read(world, OWNER, Owner)
        if left.copies and owner and owner.phase is Phase.MIGRATING and owner.host == name and not host.copied:
            faults = left._replace(copies=left.copies - 1)
            broken = _departure(name, owner.next_generation, problem="broken off")
            yield f"{name} cannot copy the guest", write(world, {DEPARTURE: broken})._replace(faults=faults)
        if left.conditions:
            faults = left._replace(conditions=left.conditions - 1)
            report = _HEALTHY if is_unhealthy(world, name) else _UNHEALTHY
            yield (
                f"{name} {'becomes unhealthy' if report == _UNHEALTHY else 'recovers'}",
                write(world, {CONDITIONS[at]: report})._replace(faults=faults),
            )
        if left.drains:
            faults = left._replace(drains=left.drains - 1)
            drained = None if is_drained(world, name) else encode_record(Drain())
            yield (
                f"{name} is {'drained' if drained else 'taken back'}",
                write(world, {DRAINS[at]: drained})._replace(faults=faults),
            )
    spec = read(world, SPEC, VmSpec)
    if spec is not None and left.deletions:
        gone = VmSpec(name=VM, uuid=UUID, image="ticker", running=False, force=True, deleted=True, starts=spec.starts)
        faults = left._replace(deletions=left.deletions - 1)
        yield "its user deletes it", write(world, {SPEC: encode_record(gone)})._replace(faults=faults)
    if spec is not None and not spec.deleted and left.migrations:
        moves = msgspec.structs.replace(spec, migrations=spec.migrations + 1)
        faults = left._replace(migrations=left.migrations - 1)
        yield "its user wants it to move", write(world, {SPEC: encode_record(moves)})._replace(faults=faults)
    if spec is not None and spec.running and left.pauses:
        paused = msgspec.structs.replace(spec, paused=not spec.paused)
        faults = left._replace(pauses=left.pauses - 1)
        yield (
            f"its user wants paused={paused.paused}",
            write(world, {SPEC: encode_record(paused)})._replace(faults=faults),
        )
    if spec is not None and not spec.deleted and left.orders:
        again = msgspec.structs.replace(spec, running=not spec.running, starts=spec.starts + (not spec.running))
        faults = left._replace(orders=left.orders - 1)
        yield (
            f"its user wants running={again.running}",
            write(world, {SPEC: encode_record(again)})._replace(faults=faults),
        )


def steps(world: World, controllers: Controllers) -> Iterator[tuple[str, World]]:
    """Yield every possible next step with the resulting world."""
    yield from _controller_steps(world, controllers)
    for at in range(len(HOSTS)):
        yield from _host_steps(world, at)
    yield from _pool_steps(world)
    yield from _fault_steps(world)


def is_drained(world: World, host: str) -> bool:
    return host in HOSTS and world.store[KEYS.index(records.DRAINS + host)] is not None


def is_unhealthy(world: World, host: str) -> bool:
    return host in HOSTS and world.store[KEYS.index(CONDITIONS[HOSTS.index(host)])] == _UNHEALTHY


def wrong_step(before: World, after: World) -> str:
    """Describe the invariant that the step between two worlds violates, or return an empty string."""
    for name, old_host, new_host in zip(HOSTS, before.hosts, after.hosts, strict=True):
        if old_host.outdated and old_host.arrived in new_host.running:
            return f"generation {old_host.arrived} resumes on {name} with memory that is older than its disk"
    at = KEYS.index(OWNER)
    if before.store[at] == after.store[at]:
        return ""
    old, new = read(before, OWNER, Owner), read(after, OWNER, Owner)
    if old and new and new.host and new.cause == Cause.HOST_UNHEALTHY.value:
        restarted = new.generation > max(old.generation, old.next_generation)
        if restarted and not is_unhealthy(after, old.host):
            return f"{old.host} has recovered, but its VM is restarted"
    if new is None or new.generation <= (old.generation if old else 0) or not is_drained(after, new.host):
        return ""
    return f"{new.host} is drained but gets generation {new.generation}"


def writers(world: World) -> list[tuple[str, int]]:
    """Return the host and generation of each guest that can write to the disk."""
    return [
        (name, generation)
        for name, host in zip(HOSTS, world.hosts, strict=True)
        for generation in sorted(host.running & world.pool.open)
    ]


def wrong(world: World) -> str:
    """Describe the invariant that this world violates, or return an empty string."""
    can_write = writers(world)
    if len(can_write) > 1:
        return f"two copies can write: {can_write}"
    owner = read(world, OWNER, Owner)
    if owner is not None and owner.phase in (Phase.STARTING, Phase.RUNNING):
        older = sorted(generation for generation in world.pool.open if generation < owner.generation)
        if older:
            return f"generation {owner.generation} may start while {older} can still write"
    return ""


# Convergence after the faults


class Calm:
    """Runs all live actors without further faults. The host ``dead`` never returns."""

    def __init__(self, controllers: Controllers, dead: str = "") -> None:
        self._controllers = controllers
        self._dead = dead
        self._alive = [at for at, name in enumerate(HOSTS) if name != dead]
        self._known: dict[World, str] = {}

    def ends_in(self, world: World) -> str:
        """Run until nothing changes, and describe how the VM differs from its spec. Empty means that it matches."""
        world = world._replace(sent=(NOTHING,), faults=Faults())
        if self._dead:
            at = HOSTS.index(self._dead)
            world = write(_with_host(world, at, Host(world.hosts[at].life)), {LEASES[at]: None})
        way = []
        while world not in self._known:
            if world in way:
                self._known[world] = "the VM's state never converges"
                break
            way.append(world)
            after = self._round(world)
            if after == world:
                self._known[world] = self._not_as_wanted(world)
            world = after
        self._known.update(dict.fromkeys(way, self._known[world]))
        return self._known[world]

    def _round(self, world: World) -> World:
        """Let each actor take one step."""
        for at in self._alive:
            world = _first_change(world, _host_steps(world, at))
        world = _first_change(world, _pool_steps(world))
        return _write(world, self._controllers.decide(0, world.store).values)

    def _not_as_wanted(self, world: World) -> str:
        spec, owner, can_write = read(world, SPEC, VmSpec), read(world, OWNER, Owner), writers(world)
        if spec is None or spec.deleted:
            return (
                f"the VM should be deleted, but there are {spec}, {owner}, {can_write}"
                if spec or owner or can_write
                else ""
            )
        if not spec.running or (owner is not None and owner.phase is Phase.FAILED):  # A crash loop ends in FAILED.
            return f"the VM should be stopped, but these guests run: {can_write}" if can_write else ""
        takers = [
            name
            for name in HOSTS
            if name != self._dead and not is_drained(world, name) and not is_unhealthy(world, name)
        ]
        if not takers:  # The VM stays where it is, or waits.
            return ""
        if owner is not None and is_drained(world, owner.host):
            return f"{owner.host} is drained but still owns the VM"
        if owner is not None and is_unhealthy(world, owner.host):
            return f"{owner.host} is unhealthy but still owns the VM"
        if owner is None or owner.phase is not Phase.RUNNING or owner.host == self._dead:
            return f"the VM should run, but its owner is {owner}"
        return (
            ""
            if can_write == [(owner.host, owner.generation)]
            else f"{owner} owns the VM, but the writers are: {can_write}"
        )


def _first_change(world: World, possible: Iterator[tuple[str, World]]) -> World:
    return next((after for _, after in possible if after != world), world)


def _with(values: tuple[Any, ...], at: int, value: object) -> tuple[Any, ...]:
    return (*values[:at], value, *values[at + 1 :])
