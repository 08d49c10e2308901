"""Extends the model of `replication` by a new volume and a rollback, whose tasks may be interrupted at any step.

The result of each task is an entry in a replica's data, so resyncs and faults treat it like a write. It counts as
acknowledged once the record has it.
"""

from collections.abc import Iterator

from plasmacloud.sim.vms import replication
from plasmacloud.sim.vms.replication import NAMES, ROLLBACK, VOLUME, Decide, World, confirms, with_server
from plasmacloud.vmc.storage.builtin.decisions.state import MirrorState
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step


def successors(world: World) -> Iterator[tuple[str, World]]:
    """Yield the user's requests, and the ends of the tasks that are running."""
    store = world.store
    if VOLUME in world.requests - store.requested:
        yield "the user adds a volume", world._replace(store=store._replace(requested=store.requested | {VOLUME}))
    if ROLLBACK in world.requests - store.requested and world.moves:
        restarted = store._replace(requested=store.requested | {ROLLBACK}, generation=store.generation + 1)
        yield "the user rolls the disk back", world._replace(store=restarted, moves=world.moves - 1)
    for number, server in enumerate(world.servers):
        if not server.task:
            continue
        if server.failed or world.faults:
            less = world if server.failed else world._replace(faults=world.faults - 1)
            yield f"{NAMES[number]}'s task fails", with_server(less, number, task=0)
        if not server.failed:
            yield from _finish(world, number)


def _finish(world: World, number: int) -> Iterator[tuple[str, World]]:
    """A new volume reaches the secondaries through their resyncs, and a rollback through replicated writes."""
    server = world.servers[number]
    done = with_server(world, number, task=0, done=server.done | {server.task}, data=server.data | {server.task})
    strict = [mirror for mirror in server.mirrors if mirror.strict]
    if server.task == VOLUME:
        mirrors = (
            it._replace(state=MirrorState.COPYING) if it.state is MirrorState.READY else it for it in server.mirrors
        )
        yield f"{NAMES[number]} has made the volume", with_server(done, number, mirrors=tuple(mirrors))
    elif all(confirms(world, number, mirror) for mirror in strict):
        for mirror in strict:
            done = with_server(done, mirror.peer, data=world.servers[mirror.peer].data | {ROLLBACK})
        yield f"{NAMES[number]} has rolled back", done


def wrong_state(world: World) -> str:
    """Describe a result that the record or a guest relies on and a replica lacks, or return an empty string."""
    store, recorded = world.store, _recorded(world)
    for name, server in zip(NAMES, world.servers, strict=False):
        if name in store.copies.complete and not server.failed and recorded - server.data:
            return f"{name} counts as in sync without the recorded volume or rollback"
        if server.open and server.task == ROLLBACK:
            return "the disk is rolled back under a guest"
    if ROLLBACK in store.requested - recorded and store.export[0] == store.generation:
        return "a guest starts before the rollback has ended"
    return ""


def missing_at_rest(world: World, decide: Decide = next_step) -> str:
    if replication.is_at_rest(world, decide) and world.store.requested - _recorded(world):
        return "a request has not been carried out"
    return replication.missing_at_rest(world, decide)


def _recorded(world: World) -> set[int]:
    copies = world.store.copies
    return {task for task, result in ((VOLUME, copies.volumes), (ROLLBACK, copies.restored)) if result}
