"""A model of disk replication with one disk, two or three storage servers, and guests of two generations.

The servers run `vmc.storage.builtin.decisions.steps.next_step` on what they read earlier. A guest writes wherever
the export of its generation is open, and a host that should have stopped it lets it run. A guest flushes after each
write, and the write counts as acknowledged when that flush completes. A power cut loses what was never synced. The disk
of one in-sync replica may fail, which in the worst case loses everything on it, and any disk may hang or fill up.

A `World` is an immutable state. `successors` yields the next states, and `wrong` names a violated invariant.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, NamedTuple, Self

import msgspec

from plasmacloud.vmc.model.invariants import Violation
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec, Volume, export_name
from plasmacloud.vmc.model.storage_records import ROOT, Copies, Export
from plasmacloud.vmc.storage.builtin.decisions.state import (
    Adopt,
    Attach,
    CloseIncoming,
    Commit,
    Condition,
    DeriveChecksums,
    Detach,
    MirrorState,
    MirrorView,
    OpenIncoming,
    Peer,
    PoolView,
    ReplicaState,
    SaveHistory,
    Share,
    Step,
    StepDown,
)
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step
from plasmacloud.vmc.storage.shared.disks import steps
from plasmacloud.vmc.storage.shared.disks.membership import secondaries
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Vm
from plasmacloud.vmc.storage.shared.disks.volume_changes import MakeVolume, Restore

NAMES = ("s1", "s2", "s3")
SPEC = VmSpec(name="web", uuid="u", image="ticker")
NOTHING: frozenset[int] = frozenset()
VOLUME, ROLLBACK = 101, 102
"""The tasks of `volume_tasks`, and their results in `Server.data`."""
_VOLUME, _ROLLBACK = Volume(name="data", size_bytes=1), "1:snapshot"
_MOST_WRITES = 2
_NOWHERE = -1

Decide = Callable[[Vm, DiskState, ReplicaState, PoolView], Step | None]


class _State(msgspec.Struct, frozen=True, cache_hash=True, gc=False):
    """An immutable value with the methods of a named tuple. A search copies and hashes millions of them."""

    def _replace(self, **changes: Any) -> Self:
        return msgspec.structs.replace(self, **changes)

    def _asdict(self) -> dict[str, Any]:
        return msgspec.structs.asdict(self)

    def __iter__(self) -> Iterator[Any]:
        return iter(msgspec.structs.astuple(self))

    def __getitem__(self, index: int | slice) -> Any:
        return msgspec.structs.astuple(self)[index]

    def __len__(self) -> int:
        return len(self.__struct_fields__)


class Store(_State, frozen=True):
    """The records in the store. ``copies`` is encoded, and ``version`` counts its changes."""

    record: bytes
    version: int
    generation: int
    export: tuple[int, int]  # the generation, and the server that opened it
    drained: str = ""  # the server that the disk must leave
    cluster_id: int = 1
    requested: frozenset[int] = NOTHING  # the tasks that the spec asks for

    @property
    def copies(self) -> Copies:
        copies: Copies = _decoded(self.record)
        return copies


_UNREAD = Store(b"", 0, 0, (0, 0))


class Mirror(NamedTuple):
    """A mirror to the server ``peer``. While it is ``strict``, a write waits for it even if it is broken."""

    peer: int
    epoch: int
    state: MirrorState
    strict: bool


class Server(_State, frozen=True):
    """A storage server. ``data`` holds the writes on its disk, of which a power cut loses those in ``unflushed``."""

    seen: Store
    up: bool = True
    lease: bool = True
    exists: bool = False
    data: frozenset[int] = NOTHING
    unflushed: frozenset[int] = NOTHING
    usable: bool = False  # whether the file is a whole disk of some point in time
    generation: int = 0  # this field and the next five are stored on disk
    epoch: int = 0
    copied: bool = False
    intact: bool = True
    failed: bool = False
    shared: bool = False
    ailing: bool = False
    staged: bool = False  # whether the coming resync keeps the file usable
    term: int | None = None
    fresh: tuple[tuple[str, int], ...] = ()
    open: frozenset[int] = NOTHING
    incoming: frozenset[int] = NOTHING
    mirrors: tuple[Mirror, ...] = ()
    record: bytes = b""  # stored on disk: the record that has this replica's history
    suspect: bool = False  # this field and the next are stored on disk
    unverified: bool = False
    verified_by: frozenset[str] | None = None  # once it has derived checksums: the peers that have been resynced since
    incarnation: int = 0
    task: int = 0
    done: frozenset[int] = NOTHING  # the tasks that this process has finished as the primary


class World(_State, frozen=True):
    """The whole state. For each generation, ``pending`` has the write in flight (0 for none) and its server."""

    store: Store
    servers: tuple[Server, ...]
    wanted: int
    isolated: int = _NOWHERE  # the server that cannot reach the others
    pending: tuple[tuple[int, int], tuple[int, int]] = ((0, 0), (0, 0))
    written: int = 0
    acknowledged: frozenset[int] = NOTHING
    faults: int = 0  # how many may still happen
    moves: int = 0  # how often the VM may still change hosts
    drains: int = 0  # how often the primary may still be drained
    forwards_flushes: bool = True  # a primary of release 0.2.0 does not
    claims_durable: bool = True  # nor does it set `durable` in the record
    checksum_losses: int = 0  # how often a replica may still lose its checksums
    verdicts: int = 0  # how many steps may still follow from `verdicts`
    requests: frozenset[int] = NOTHING  # the tasks that the user may ask for
    saves_at_once: bool = False  # nothing interrupts a server that is about to save its history; this shrinks a search
    refused: str = ""  # the step that production's invariants have refused


def first_world(
    *, faults: int, moves: int, drains: int = 0, forwards_flushes: bool = True, servers: int = 2, replicas: int = 2
) -> World:
    """Return the world in which a guest runs and its disk is in sync on the first ``replicas`` servers.

    Without ``forwards_flushes``, it begins with a record of release 0.2.0, which has no history yet.
    """
    copies = Copies(
        vm="web",
        uuid="u",
        pool="default",
        epoch=1,
        term=1,
        server="s1",
        replica="s2",
        in_sync=True,
        others=NAMES[2:replicas],
        joined=dict.fromkeys(NAMES[1:replicas], 1),
        durable=forwards_flushes,
        size_bytes=1,
        holders=NAMES[:replicas],
    )
    store = Store(msgspec.json.encode(copies), 1, 1, (1, 0))
    holder = Server(store, exists=True, usable=True, shared=True)
    mirrors = tuple(Mirror(peer, 1, MirrorState.READY, True) for peer in range(1, replicas))
    primary = holder._replace(generation=1, term=1, open=frozenset({1}), mirrors=mirrors)
    secondary = holder._replace(epoch=1, copied=True, incoming=frozenset({1}))
    everyone = (primary, *[secondary] * (replicas - 1), *[Server(store)] * (servers - replicas))
    world = World(store, everyone, replicas, faults=faults, moves=moves, drains=drains)
    return with_histories(world) if forwards_flushes else world._replace(forwards_flushes=False, claims_durable=False)


def with_histories(world: World) -> World:
    """Return a first world in which the primary has begun a history, and the secondaries have saved it."""
    while True:
        acts = (
            after
            for number in range(len(world.servers))
            for _, after in _server_acts(world._replace(faults=0), number, next_step)
        )
        if (following := next(acts, None)) is None:
            return world
        world = following._replace(faults=world.faults)


def killed(server: Server) -> Server:
    """Return a server without what its process had in memory."""
    return server._replace(
        up=False,
        seen=_UNREAD,
        open=NOTHING,
        incoming=NOTHING,
        mirrors=(),
        term=None,
        fresh=(),
        ailing=False,
        staged=False,
        incarnation=server.incarnation + 1,
        task=0,
        done=NOTHING,
    )


def successors(world: World, decide: Decide = next_step) -> Iterator[tuple[str, World]]:
    """Yield every possible next step with the resulting world."""
    for number in range(len(world.servers)):
        for name, after in _server_acts(world, number, decide):
            yield name, _with_saved_history(after, number, decide) if world.saves_at_once else after
        yield from _fate(world, number)
        yield from _guest(world, number)
    if world.isolated != _NOWHERE:
        yield "the servers can reach each other again", world._replace(isolated=_NOWHERE)
    elif world.faults:
        for number in range(len(world.servers) if len(world.servers) > 2 else 1):
            yield f"{NAMES[number]} is cut off from its peers", world._replace(isolated=number, faults=world.faults - 1)
    if world.drains:
        drained = world.store._replace(drained=world.store.copies.server)
        yield f"{drained.drained} is drained", world._replace(store=drained, drains=world.drains - 1)
    if world.moves:
        generation = world.store.generation + 1
        yield (
            f"the VM gets another host, generation {generation}",
            world._replace(store=world.store._replace(generation=generation), moves=world.moves - 1),
        )


def _with_saved_history(world: World, number: int, decide: Decide) -> World:
    step = chosen(world, number, decide)
    return next(apply_step(world, number, step))[1] if isinstance(step, SaveHistory) else world


def _server_acts(world: World, number: int, decide: Decide) -> Iterator[tuple[str, World]]:
    server = world.servers[number]
    if not server.up:
        return
    if server.seen != world.store:
        yield f"{NAMES[number]} reads the store", with_server(world, number, seen=world.store)
    step = chosen(world, number, decide)
    if step is not None:
        yield from apply_step(world, number, step)
    for mirror in server.mirrors:
        yield from _mirror_acts(world, number, mirror)


def _mirror_acts(world: World, number: int, mirror: Mirror) -> Iterator[tuple[str, World]]:
    server, peer = world.servers[number], world.servers[mirror.peer]
    name, connected = f"{NAMES[number]}'s mirror to {NAMES[mirror.peer]}", _connected(world, number, mirror)
    if mirror.state is MirrorState.CONNECTING and connected:
        after = _with_mirror(world, number, mirror._replace(state=MirrorState.COPYING))
        if not peer.staged:  # A resync in place spoils the old replica.
            after = with_server(after, mirror.peer, data=NOTHING, unflushed=NOTHING, usable=False)
        yield f"{name} connects", after
    if mirror.state is MirrorState.COPYING and connected and not (server.failed or peer.failed):
        unflushed = NOTHING if world.forwards_flushes else server.data
        copied = with_server(
            world,
            mirror.peer,
            data=server.data,
            unflushed=unflushed,
            usable=True,
            staged=False,
            intact=True,
            suspect=False,
        )
        if (compared := world.servers[number].verified_by) is not None:
            copied = with_server(copied, number, verified_by=compared | {NAMES[mirror.peer]})
        yield f"{name} is complete", _with_mirror(copied, number, mirror._replace(state=MirrorState.READY, strict=True))
    will_connect = mirror.state is MirrorState.CONNECTING and _reaches(world, number, mirror.peer)
    will_open = peer.epoch < mirror.epoch and not (mirror.strict and peer.unverified)
    looks_fine = (connected and not peer.failed) or (will_connect and will_open)
    if mirror.state is not MirrorState.BROKEN and (world.faults or not looks_fine):
        less = world._replace(faults=world.faults - looks_fine)  # A slow peer is mistaken for a dead one.
        yield f"{name} breaks", _with_mirror(less, number, mirror._replace(state=MirrorState.BROKEN))


def chosen(world: World, number: int, decide: Decide) -> Step | None:
    """Return the step that a server takes next, given what it has read."""
    alive: tuple[str, ...] = ()
    linked = []
    for other, peer in enumerate(world.servers):
        if other != number and peer.lease:
            alive += (NAMES[other],)
            if _reaches(world, number, other):
                linked.append(NAMES[other])
    # The server cannot know which writes its disk holds.
    local = msgspec.structs.replace(
        world.servers[number], data=world.servers[number].data & {VOLUME}, unflushed=NOTHING
    )
    step: Step | None = _decided(decide, NAMES[number], local, alive, frozenset(linked), world.wanted)
    return step


@lru_cache(maxsize=200_000)
def _decided(
    decide: Decide, name: str, server: Server, alive: tuple[str, ...], linked: frozenset[str], wanted: int
) -> Step | None:
    seen, copies = server.seen, server.seen.copies
    generation, at = seen.export
    export_of = export_name("web", "u", generation)
    export = Export(
        uuid="u", generation=generation, name=export_of, address=NAMES[at], volumes={ROOT: 1, **copies.volumes}
    )
    spec = msgspec.structs.replace(
        SPEC, volumes=(_VOLUME,) * (VOLUME in seen.requested), rollback=_ROLLBACK * (ROLLBACK in seen.requested)
    )
    phase = Phase.FENCING if generation < seen.generation else Phase.RUNNING
    owner = Owner(uuid="u", generation=seen.generation, phase=phase, host=f"h{seen.generation}")
    record = _decoded(server.record) if server.record else None
    copy = ReplicaState(
        sizes=dict.fromkeys([ROOT] * server.exists + [_VOLUME.name] * (VOLUME in server.data), 1),
        has_unavailable_volumes=server.failed and bool(copies.volumes),
        task="working" if server.task else "",
        made=frozenset([_VOLUME.name] * (VOLUME in server.done)),
        restored=_ROLLBACK * (ROLLBACK in server.done),
        incoming=server.incoming,
        epoch=server.epoch,
        was_secondary=server.copied,
        intact=server.intact,
        condition=Condition.of(
            unverified=server.unverified,
            failed=server.failed,
            suspect=server.suspect,
            partial=server.exists and not server.usable,
        ),
        ailing=server.ailing,
        verified_by=server.verified_by,
        shared=server.shared,
        term=server.term,
        mirrors={NAMES[each.peer]: MirrorView(each.epoch, each.state) for each in server.mirrors},
        fresh=dict(server.fresh),
        record=record,
        history=record.history if record else (),
    )
    members = (*copies.complete, copies.joining, *NAMES)
    order = sorted((name, *alive), key=lambda each: (each == seen.drained, members.index(each)))
    return decide(
        Vm(name="web", spec=spec, owner=owner, export=export, copies=copies),
        DiskState(exists=server.exists, generation=server.generation, open=server.open),
        copy,
        PoolView(
            name=name,
            pool="default",
            address=name,
            peers={other: Peer(address=other, answers=other in linked) for other in alive},
            wanted=wanted,
            order=tuple(order),
            may_move=True,
            may_discard=True,
            incarnation=f"{name}/{server.incarnation}",
            store_id=seen.cluster_id,
        ),
    )


def apply_step(world: World, number: int, step: Step) -> Iterator[tuple[str, World]]:
    """Apply a step as `plasmacloud.vmc.storage` does."""
    server = world.servers[number]
    name = f"{NAMES[number]}: {type(step).__name__}"
    match step:
        case Commit(copies, takes_over):
            yield from _commit(world, number, copies, takes_over)
        case steps.Write(export):
            if world.store.version == server.seen.version and export.name:
                told = (export.generation, number)
                after = world._replace(store=world.store._replace(export=told))
                yield f"{name} {export.generation}", with_server(after, number, seen=server.seen._replace(export=told))
        case steps.Note(generation):
            yield name, with_server(world, number, generation=generation)
        case steps.Open(generation):
            yield f"{name} {generation}", with_server(world, number, open=server.open | {generation})
        case steps.Close(generations):
            yield name, with_server(_hung_up(world, number), number, open=server.open - generations)
        case steps.Remove():
            yield (
                name,
                with_server(
                    world, number, **Server(server.seen, lease=server.lease, incarnation=server.incarnation)._asdict()
                ),
            )
        case StepDown(generations):
            left = server.open - generations
            idle = with_server(_hung_up(world, number), number, task=0, done=NOTHING)
            yield name, with_server(idle, number, open=left, mirrors=(), term=None, fresh=())
        case Detach(replica):
            yield (
                name,
                with_server(world, number, mirrors=tuple(it for it in server.mirrors if NAMES[it.peer] != replica)),
            )
        case Share(shared):
            yield name, with_server(world, number, shared=shared)
        case DeriveChecksums():
            refused = f"{name}, although another replica is in sync" * bool(world.store.copies.synced)
            yield name, with_server(world, number, unverified=False, verified_by=frozenset())._replace(refused=refused)
        case CloseIncoming(epochs):
            yield name, with_server(world, number, incoming=server.incoming - epochs, staged=False)
        case SaveHistory(record):
            yield name, with_server(world, number, record=msgspec.json.encode(record))
        case Adopt(epochs, epoch):
            if step.record is not None:
                world = with_server(world, number, record=msgspec.json.encode(step.record))
            flushed = with_server(
                world, number, unflushed=NOTHING, copied=False, intact=True, epoch=epoch, ailing=False
            )
            yield name, with_server(flushed, number, incoming=server.incoming - epochs, done=NOTHING)
        case OpenIncoming(epoch, _, in_sync, keep_usable):
            noted = with_server(
                world, number, epoch=epoch, copied=True, failed=False, ailing=False, exists=True, shared=True
            )
            staged = in_sync or (keep_usable and server.usable)
            suspect = server.suspect or server.failed or server.unverified
            noted = with_server(
                noted, number, intact=server.intact or not in_sync, staged=staged, suspect=suspect, unverified=False
            )
            yield f"{name} {epoch}", with_server(noted, number, incoming=server.incoming | {epoch}, term=None, fresh=())
        case Attach(in_sync=True) if server.unverified:
            yield name, world._replace(refused=f"{name}, which overwrites a replica that has its checksums")
        case Attach(epoch, replica, _, in_sync):
            fresh = tuple(each for each in server.fresh if each[0] != replica)
            begun = with_server(world, number, fresh=fresh, ailing=server.ailing and bool(server.mirrors))
            mirror = Mirror(NAMES.index(replica), epoch, MirrorState.CONNECTING, in_sync)
            yield f"{name} {epoch}", _with_mirror(begun, number, mirror)
        case MakeVolume() | Restore():
            yield name, with_server(world, number, task=VOLUME if isinstance(step, MakeVolume) else ROLLBACK)
        case Violation():
            yield name, world._replace(refused=f"{NAMES[number]} has chosen {step}")
        case _:
            raise AssertionError(f"unexpected here: {step}")


def _commit(world: World, number: int, copies: Copies, takes_over: bool) -> Iterator[tuple[str, World]]:
    """Write the record if it is unchanged since it was read. The server may never learn that it succeeded."""
    server, store = world.servers[number], world.store
    name = f"{NAMES[number]} commits {copies.server}, epoch {copies.epoch}, in sync: {copies.synced}"
    if store.version != server.seen.version or (takes_over and store.generation != server.seen.generation):
        return
    record = msgspec.json.encode(copies if world.claims_durable else msgspec.structs.replace(copies, durable=False))
    after = world._replace(store=store._replace(record=record, version=store.version + 1))
    known = with_server(after, number, seen=server.seen._replace(record=record, version=after.store.version))
    if copies.server == NAMES[number]:
        is_new_term = copies.term != store.copies.term
        links = {each: copies.link_epoch(each) for each in secondaries(copies)}
        fresh = dict(() if is_new_term else server.fresh) | {n: e for n, e in links.items() if e > store.copies.epoch}
        known = with_server(known, number, term=copies.term if is_new_term else server.term, fresh=tuple(fresh.items()))
    yield name, known
    if world.faults:
        yield f"{name}, and does not hear of it", after._replace(faults=world.faults - 1)


def _fate(world: World, number: int) -> Iterator[tuple[str, World]]:
    """Yield the faults and recoveries of one server."""
    server, name, copies = world.servers[number], NAMES[number], world.store.copies
    if world.checksum_losses and server.exists and not server.unverified:
        fewer = world._replace(checksum_losses=world.checksum_losses - 1)
        yield f"{name} loses its checksums", with_server(fewer, number, unverified=True)
    if server.up and server.lease and not world.faults:
        return
    less = world._replace(faults=world.faults - 1)
    if server.up and world.faults:
        dead = killed(server)
        yield f"{name} is killed", with_server(_hung_up(less, number), number, **dead._asdict())
        lost = server.data - server.unflushed
        cut = dead._replace(data=lost, unflushed=NOTHING, intact=not server.copied, lease=False)
        yield f"{name} loses its power", with_server(_hung_up(less, number), number, **cut._asdict())
        is_redundant = copies.in_sync and name in copies.complete and world.forwards_flushes
        if is_redundant and not any(each.failed for each in world.servers):
            yield f"the disk of {name} fails", with_server(less, number, failed=True, data=NOTHING)
        if name == copies.server and not server.ailing:
            yield f"the disk of {name} hangs or fills up", with_server(less, number, ailing=True)
    if server.lease and (world.faults or not server.up):
        yield f"{name} loses its lease", with_server(less if server.up else world, number, lease=False)
    if not server.up:  # A disk that no other server can have taken over is reopened without asking the store.
        again = frozenset({server.generation} if server.exists and server.generation and not server.shared else ())
        yield f"{name} starts", with_server(world, number, up=True, lease=True, seen=world.store, open=again)
    elif not server.lease:
        yield f"{name} has a lease again", with_server(world, number, lease=True)


def _guest(world: World, number: int) -> Iterator[tuple[str, World]]:
    """Yield the steps of the guests that can reach the disk on this server."""
    server = world.servers[number]
    for generation in server.open:
        if generation > world.store.export[0]:
            continue  # The guest starts only after the export is published.
        write, at = world.pending[generation - 1]
        if (write == 0 and world.written < _MOST_WRITES) or (write and at != number):
            new = write or world.written + 1  # A host that reconnects to another server repeats its pending write.
            began = _pending(world, generation, (new, number))._replace(written=max(world.written, new))
            yield (
                f"guest {generation} writes {new} on {NAMES[number]}",
                with_server(began, number, data=server.data | {new}),
            )
        strict = [mirror for mirror in server.mirrors if mirror.strict and mirror.state is not MirrorState.CONNECTING]
        if write and at == number and not server.failed and all(confirms(world, number, each) for each in strict):
            done = _pending(world, generation, (0, 0))
            for mirror in strict:
                peer = world.servers[mirror.peer]
                unflushed = peer.unflushed if world.forwards_flushes else peer.unflushed | {write}
                done = with_server(done, mirror.peer, data=peer.data | {write}, unflushed=unflushed)
            name = f"guest {generation}'s write {write} is acknowledged by {NAMES[number]}"
            yield name, done._replace(acknowledged=world.acknowledged | {write})


@lru_cache(maxsize=50_000)
def _decoded(record: bytes) -> Copies:
    return msgspec.json.decode(record, type=Copies)


def _pending(world: World, generation: int, write: tuple[int, int]) -> World:
    first, second = world.pending
    return world._replace(pending=(write, second) if generation == 1 else (first, write))


def _hung_up(world: World, number: int) -> World:
    """Disconnect this server's guests, which will repeat their pending writes elsewhere."""
    first, second = ((write, _NOWHERE if write and at == number else at) for write, at in world.pending)
    return world._replace(pending=(first, second))


def _reaches(world: World, number: int, other: int) -> bool:
    return world.isolated not in (number, other) and world.servers[other].up


def _connected(world: World, number: int, mirror: Mirror) -> bool:
    return _reaches(world, number, mirror.peer) and mirror.epoch in world.servers[mirror.peer].incoming


def confirms(world: World, number: int, mirror: Mirror) -> bool:
    is_working = mirror.state is not MirrorState.BROKEN and not world.servers[mirror.peer].failed
    return is_working and _connected(world, number, mirror)


def with_server(world: World, number: int, **changes: object) -> World:
    servers = list(world.servers)
    servers[number] = msgspec.structs.replace(servers[number], **changes)
    return msgspec.structs.replace(world, servers=tuple(servers))


def _with_mirror(world: World, number: int, mirror: Mirror) -> World:
    others = (each for each in world.servers[number].mirrors if each.peer != mirror.peer)
    return with_server(world, number, mirrors=tuple(sorted((*others, mirror), key=lambda each: each.peer)))


def wrong(before: World, name: str, world: World) -> str:
    """Describe the invariant that this step violates, or return an empty string."""
    return wrong_state(world) or wrong_step(before, name, world)


def wrong_state(world: World) -> str:
    """Check the invariants that do not depend on the last step, and so need only one check for each world."""
    copies = world.store.copies
    if world.refused:
        return world.refused
    if copies.diverged or copies.awaited:
        return "a server contradicts a record that was not restored"
    for each, server in zip(NAMES, world.servers, strict=False):
        if server.open and server.incoming:
            return f"another server writes to the disk that {each} has open"
        durable = server.data - server.unflushed
        if each in copies.complete and copies.durable and not server.failed and world.acknowledged - durable:
            return f"{each} counts as in sync without the write {min(world.acknowledged - durable)}"
    if sum(server.usable for server in world.servers) < 2:
        return "the only other usable replica was destroyed"
    return ""


def wrong_step(before: World, name: str, world: World) -> str:
    """Check the invariants of a step that moves the export or acknowledges a write."""
    if world.store.export == before.store.export and world.acknowledged == before.acknowledged:
        return ""
    copies, at = world.store.copies, world.store.export[1]
    failing = world.servers[at].failed and copies.in_sync and at == before.store.export[1]  # It hands over next.
    if world.store.export != before.store.export and not failing and world.acknowledged - world.servers[at].data:
        return f"hosts are sent to a disk without the write {min(world.acknowledged - world.servers[at].data)}"
    if world.acknowledged - before.acknowledged:
        if world.acknowledged - world.servers[NAMES.index(name[-2:])].data:
            return "a guest writes to an old disk"
        proven = world.store.export[0]
        if f"guest {proven}'s" not in name:
            return f"a guest writes that was fenced: generation {proven} may run"
    return ""


def is_at_rest(world: World, decide: Decide = next_step) -> bool:
    """Return whether all faults are over, and no server has a step left."""
    if world.isolated != _NOWHERE or world.faults:
        return False
    if not all(it.up and it.lease and it.seen == world.store and not it.task for it in world.servers):
        return False
    return not any(True for number in range(len(world.servers)) for _ in _server_acts(world, number, decide))


def missing_at_rest(world: World, decide: Decide = next_step) -> str:
    """Describe what is wrong with a world that has no faults and no steps left, or return an empty string."""
    if not is_at_rest(world, decide):
        return ""
    store, copies = world.store, world.store.copies
    at = NAMES.index(copies.server)
    if store.export != (store.generation, at):
        return "the export record does not name the primary"
    if world.servers[at].open != {store.generation}:
        return "the disk is not open"
    if store.drained in (copies.complete if len(world.servers) > world.wanted else (copies.server,)):
        return "the disk has not left a server that is drained"
    if world.servers[at].ailing or world.servers[at].failed:
        return "the disk stays on a primary that is in trouble"
    if any(world.servers[NAMES.index(name)].unverified for name in copies.complete):
        return "an in-sync replica has no checksums"
    return "" if len(copies.complete) == world.wanted else "the disk does not have its number of in-sync replicas"
