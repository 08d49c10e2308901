"""A model of disk replication with one disk, two storage servers, and guests of two generations.

The servers run `plasmacloud.vmc.storage.replication.steps.next_step` on what they read earlier. A guest writes wherever
the export of its generation is open, and a host that should have stopped it lets it run. A guest flushes after each
write, and the write counts as acknowledged when that flush completes. A power cut loses what was never synced. The disk
of one in-sync replica may fail, which in the worst case loses everything on it.

A `World` is an immutable state. `successors` yields the next states, and `wrong` names a violated invariant.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import NamedTuple

import msgspec

from plasmacloud.vmc.model.records import Copies, Export, Owner, Phase, VmSpec, export_name
from plasmacloud.vmc.storage import steps
from plasmacloud.vmc.storage.replication.relocation import Rank
from plasmacloud.vmc.storage.replication.steps import (
    Adopt,
    Attach,
    CloseIncoming,
    Commit,
    Detach,
    MirrorState,
    OpenIncoming,
    PoolView,
    ReplicaState,
    Share,
    Step,
    StepDown,
    next_step,
)
from plasmacloud.vmc.storage.steps import DiskState, Vm

NAMES = ("s1", "s2")
SPEC = VmSpec(name="web", uuid="u", image="ticker")
NOTHING: frozenset[int] = frozenset()
_MOST_WRITES = 2
_NOWHERE = 2

Decide = Callable[[Vm, DiskState, ReplicaState, PoolView], Step | None]


class Store(NamedTuple):
    """The records in the store. ``version`` counts the changes of the `Copies` record."""

    copies: Copies
    version: int
    generation: int
    export: tuple[int, int]  # the generation, and the server that opened it
    drained: str = ""  # the server that the disk must leave


class Server(NamedTuple):
    """A storage server. ``data`` holds the writes on its disk, of which a power cut loses those in ``unflushed``."""

    seen: Store
    up: bool = True
    lease: bool = True
    exists: bool = False
    data: frozenset[int] = NOTHING
    unflushed: frozenset[int] = NOTHING
    generation: int = 0  # this field and the next five are stored on disk
    epoch: int = 0
    copied: bool = False
    intact: bool = True
    failed: bool = False
    noted_shared: bool = False
    shared: bool = False
    fresh: int = 0
    open: frozenset[int] = NOTHING
    incoming: frozenset[int] = NOTHING
    mirror: MirrorState = MirrorState.NONE
    mirror_epoch: int = 0


class World(NamedTuple):
    """The whole state. For each generation, ``pending`` has the write in flight (0 for none) and its server."""

    store: Store
    servers: tuple[Server, Server]
    link: bool = True
    pending: tuple[tuple[int, int], tuple[int, int]] = ((0, 0), (0, 0))
    written: int = 0
    acknowledged: frozenset[int] = NOTHING
    faults: int = 0  # how many may still happen
    moves: int = 0  # how often the VM may still change hosts
    drains: int = 0  # how often the primary may still be drained
    forwards_flushes: bool = True  # a primary of release 0.2.0 does not
    claims_durable: bool = True  # nor does it set `durable` in the record


def first_world(*, faults: int, moves: int, drains: int = 0, forwards_flushes: bool = True) -> World:
    """Return the world in which a guest runs and its disk is in sync."""
    copies = Copies(
        vm="web",
        uuid="u",
        pool="default",
        epoch=1,
        server="s1",
        replica="s2",
        in_sync=True,
        durable=forwards_flushes,
        size_bytes=1,
        holders=NAMES,
    )
    store = Store(copies, 1, 1, (1, 0))
    serving = Server(
        store, exists=True, generation=1, noted_shared=True, shared=True, open=frozenset({1}), mirror_epoch=1
    )
    copying = Server(store, exists=True, epoch=1, copied=True, noted_shared=True, shared=True, incoming=frozenset({1}))
    servers = serving._replace(mirror=MirrorState.READY), copying
    world = World(store, servers, faults=faults, moves=moves, drains=drains)
    return world._replace(forwards_flushes=forwards_flushes, claims_durable=forwards_flushes)


def successors(world: World, decide: Decide = next_step) -> Iterator[tuple[str, World]]:
    """Yield every possible next step with the resulting world."""
    for number in (0, 1):
        yield from _server_acts(world, number, decide)
        yield from _fate(world, number)
        yield from _guest(world, number)
    if world.faults and world.link:
        yield "the servers cannot reach each other", world._replace(link=False, faults=world.faults - 1)
    if not world.link:
        yield "the servers can reach each other again", world._replace(link=True)
    if world.drains:
        drained = world.store._replace(drained=world.store.copies.server)
        yield f"{drained.drained} is drained", world._replace(store=drained, drains=world.drains - 1)
    if world.moves:
        generation = world.store.generation + 1
        yield (
            f"the VM gets another host, generation {generation}",
            world._replace(store=world.store._replace(generation=generation), moves=world.moves - 1),
        )


def _server_acts(world: World, number: int, decide: Decide) -> Iterator[tuple[str, World]]:
    server = world.servers[number]
    if not server.up:
        return
    if server.seen != world.store:
        yield f"s{number + 1} reads the store", _with(world, number, seen=world.store)
    step = chosen(world, number, decide)
    if step is not None:
        yield from _do(world, number, step)
    if server.mirror is MirrorState.COPYING and _connected(world, number):
        copied = _with(
            world, 1 - number, data=server.data, unflushed=NOTHING if world.forwards_flushes else server.data
        )
        yield f"s{number + 1}'s copy is complete", _with(copied, number, mirror=MirrorState.READY)
    if server.mirror not in (MirrorState.NONE, MirrorState.BROKEN) and (world.faults or not _connected(world, number)):
        faults = world.faults - _connected(world, number)  # A slow peer is mistaken for a dead one.
        yield f"s{number + 1} gives up waiting", _with(world._replace(faults=faults), number, mirror=MirrorState.BROKEN)


def chosen(world: World, number: int, decide: Decide) -> Step | None:
    """Return the step that a server takes next, given what it has read."""
    server, other = world.servers[number], world.servers[1 - number]
    local = server._replace(data=NOTHING, unflushed=NOTHING)  # The server cannot know these.
    return _decided(decide, number, local, other.lease, other.up and world.link)


@lru_cache(maxsize=200_000)
def _decided(decide: Decide, number: int, server: Server, alive: bool, linked: bool) -> Step | None:
    seen, other = server.seen, NAMES[1 - number]
    generation, at = seen.export
    export = Export(uuid="u", generation=generation, name=export_name("web", "u", generation), address=NAMES[at])
    owner = Owner(uuid="u", generation=seen.generation, phase=Phase.RUNNING, host=f"h{seen.generation}")
    copy = ReplicaState(
        size_bytes=1,
        incoming=server.incoming,
        epoch=server.epoch,
        copied=server.copied,
        intact=server.intact,
        failed=server.failed,
        shared=server.shared,
        noted_shared=server.noted_shared,
        mirror=server.mirror,
        mirror_epoch=server.mirror_epoch,
        fresh=server.fresh,
    )
    return decide(
        Vm(name="web", spec=SPEC, owner=owner, export=export, copies=seen.copies),
        DiskState(exists=server.exists, generation=server.generation, open=server.open),
        copy,
        PoolView(
            name=NAMES[number],
            pool="default",
            address=NAMES[number],
            alive={other: other} if alive else {},
            linked=frozenset({other} if alive and linked else ()),
            ranks={seen.drained: Rank.DRAINED},
            may_move=True,
        ),
    )


def _do(world: World, number: int, step: Step) -> Iterator[tuple[str, World]]:
    """Apply a step as `plasmacloud.vmc.storage` does."""
    server = world.servers[number]
    name = f"s{number + 1}: {type(step).__name__}"
    match step:
        case Commit(copies, takes_over):
            yield from _commit(world, number, copies, takes_over)
        case steps.Write(export):
            if world.store.version == server.seen.version:
                told = (export.generation, number)
                after = world._replace(store=world.store._replace(export=told))
                yield f"{name} {export.generation}", _with(after, number, seen=server.seen._replace(export=told))
        case steps.Note(generation):
            yield name, _with(world, number, generation=generation)
        case steps.Open(generation):
            yield f"{name} {generation}", _with(world, number, open=server.open | {generation})
        case steps.Close(generations):
            if not _stalled(world, number):
                yield name, _with(_hung_up(world, number), number, open=server.open - generations)
        case StepDown(generations):
            left = server.open - generations
            yield name, _with(_hung_up(world, number), number, open=left, mirror=MirrorState.NONE)
        case Detach():
            yield name, _with(world, number, mirror=MirrorState.NONE)
        case Share(shared):
            yield name, _with(world, number, shared=shared, noted_shared=shared)
        case CloseIncoming(epochs):
            yield name, _with(world, number, incoming=server.incoming - epochs)
        case Adopt(epochs, epoch):
            flushed = _with(world, number, unflushed=NOTHING, copied=False, epoch=epoch)
            yield name, _with(flushed, number, incoming=server.incoming - epochs)
        case OpenIncoming(epoch):
            noted = _with(world, number, epoch=epoch, copied=True, intact=True, failed=False, exists=True)
            noted = _with(noted, number, shared=True, noted_shared=True)
            yield f"{name} {epoch}", _with(noted, number, incoming=server.incoming | {epoch})
        case Attach(epoch):
            if world.link and epoch in world.servers[1 - number].incoming:  # The resync overwrites the old replica.
                mirrored = _with(world, number, mirror=MirrorState.COPYING, mirror_epoch=epoch, fresh=0)
                yield f"{name} {epoch}", _with(mirrored, 1 - number, data=NOTHING, unflushed=NOTHING)
            elif world.link and epoch <= world.servers[1 - number].epoch:  # That export has been closed permanently.
                yield f"{name} {epoch} in vain", _with(world, number, fresh=0)
        case _:
            raise AssertionError(f"unexpected here: {step}")


def _commit(world: World, number: int, copies: Copies, takes_over: bool) -> Iterator[tuple[str, World]]:
    """Write the record if it is unchanged since it was read. The server may never learn that it succeeded."""
    server, store = world.servers[number], world.store
    name = f"s{number + 1} commits {copies.server}, epoch {copies.epoch}, in sync: {copies.in_sync}"
    if store.version != server.seen.version or (takes_over and store.generation != server.seen.generation):
        return
    if not world.claims_durable:
        copies = msgspec.structs.replace(copies, durable=False)
    after = world._replace(store=store._replace(copies=copies, version=store.version + 1))
    known = _with(after, number, seen=server.seen._replace(copies=copies, version=after.store.version))
    if not copies.in_sync and copies.server == NAMES[number]:
        known = _with(known, number, shared=False, fresh=copies.epoch)
    yield name, known
    if world.faults:
        yield f"{name}, and does not hear of it", after._replace(faults=world.faults - 1)


def _fate(world: World, number: int) -> Iterator[tuple[str, World]]:
    """Yield the faults and recoveries of one server."""
    server, name = world.servers[number], f"s{number + 1}"
    if server.up and world.faults:
        dead = server._replace(
            up=False, open=NOTHING, incoming=NOTHING, mirror=MirrorState.NONE, shared=server.noted_shared, fresh=0
        )
        less = _hung_up(world, number)._replace(faults=world.faults - 1)
        yield f"{name} is killed", _with(less, number, **dead._asdict())
        lost = server.data - server.unflushed
        cut = dead._replace(data=lost, unflushed=NOTHING, intact=not server.copied, lease=False)
        yield f"{name} loses its power", _with(less, number, **cut._asdict())
        if world.store.copies.in_sync and world.forwards_flushes and not any(each.failed for each in world.servers):
            failed = _with(world._replace(faults=world.faults - 1), number, failed=True, data=NOTHING)
            yield f"the disk of {name} fails", failed
    if server.lease and (world.faults or not server.up):
        faults = world.faults - server.up
        yield f"{name} loses its lease", _with(world._replace(faults=faults), number, lease=False)
    if not server.up:  # A disk that no other server can have taken over is reopened without asking the store.
        alone = server.exists and server.generation and not server.noted_shared
        again = frozenset({server.generation} if alone else ())
        yield f"{name} starts", _with(world, number, up=True, lease=True, seen=world.store, open=again)
    elif not server.lease:
        yield f"{name} has a lease again", _with(world, number, lease=True)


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
            yield f"guest {generation} writes {new} on s{number + 1}", _with(began, number, data=server.data | {new})
        if write and at == number and not _stalled(world, number) and not _flush_fails(world, number):
            done = _pending(world, generation, (0, 0))
            if server.mirror is not MirrorState.NONE:
                peer = world.servers[1 - number]
                synced = world.forwards_flushes and server.mirror is MirrorState.READY
                unflushed = peer.unflushed if synced else peer.unflushed | {write}
                done = _with(done, 1 - number, data=peer.data | {write}, unflushed=unflushed)
            name = f"guest {generation}'s write {write} is acknowledged by s{number + 1}"
            yield name, done._replace(acknowledged=world.acknowledged | {write})


def _pending(world: World, generation: int, write: tuple[int, int]) -> World:
    first, second = world.pending
    return world._replace(pending=(write, second) if generation == 1 else (first, write))


def _hung_up(world: World, number: int) -> World:
    """Disconnect this server's guests, which will repeat their pending writes elsewhere."""
    first, second = ((write, _NOWHERE if at == number else at) for write, at in world.pending)
    return world._replace(pending=(first, second))


def _connected(world: World, number: int) -> bool:
    server, peer = world.servers[number], world.servers[1 - number]
    return world.link and peer.up and server.mirror_epoch in peer.incoming


def _stalled(world: World, number: int) -> bool:
    """Return whether writes are waiting for the secondary replica."""
    mirror = world.servers[number].mirror
    return mirror is MirrorState.BROKEN or (mirror is not MirrorState.NONE and not _connected(world, number))


def _flush_fails(world: World, number: int) -> bool:
    server, peer = world.servers[number], world.servers[1 - number]
    return server.failed or (server.mirror is MirrorState.READY and peer.failed)


def _with(world: World, number: int, **changes: object) -> World:
    servers = list(world.servers)
    servers[number] = servers[number]._replace(**changes)  # type: ignore[arg-type]
    return world._replace(servers=(servers[0], servers[1]))


def wrong(before: World, name: str, world: World) -> str:
    """Describe the invariant that this step violates, or return an empty string."""
    for number, server in enumerate(world.servers):
        if server.open and server.incoming:
            return f"another server writes to the disk that s{number + 1} has open"
    at = world.store.export[1]
    failing = (
        world.servers[at].failed and world.store.copies.in_sync and at == before.store.export[1]
    )  # It hands the disk over next.
    if world.store.export != before.store.export and not failing and world.acknowledged - world.servers[at].data:
        return f"hosts are sent to a disk without the write {min(world.acknowledged - world.servers[at].data)}"
    told = world.acknowledged - before.acknowledged
    if told:
        at = next(number for number in (0, 1) if f"by s{number + 1}" in name)
        if world.acknowledged - world.servers[at].data:
            return "a guest writes to an old disk"
        proven = world.store.export[0]
        if f"guest {proven}'s" not in name:
            return f"a guest writes that was fenced: generation {proven} may run"
    return ""


def missing_at_rest(world: World, decide: Decide = next_step) -> str:
    """Describe what is wrong with a world that has no faults and no steps left, or return an empty string."""
    over = world.link and not world.faults and all(server.up and server.lease for server in world.servers)
    if not over or any(True for number in (0, 1) for _ in _server_acts(world, number, decide)):
        return ""
    store, at = world.store, NAMES.index(world.store.copies.server)
    if store.export != (store.generation, at):
        return "the export record does not name the primary"
    if world.servers[at].open != {store.generation}:
        return "the disk is not open"
    if store.copies.server == store.drained:
        return "the disk has not left a server that is drained"
    return "" if store.copies.in_sync else "there is no in-sync secondary replica"
