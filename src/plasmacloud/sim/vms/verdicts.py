"""Extends the models of `replication` and `volume_tasks` by servers' verdicts, which may be wrong at any moment.

Real servers derive these inputs from probes, timers and settings. Here they are arbitrary, so safety cannot depend on
them.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any

from msgspec.structs import replace

from plasmacloud.sim.vms import replication, volume_tasks
from plasmacloud.sim.vms.replication import NAMES, Decide, World
from plasmacloud.sim.vms.volume_tasks import missing_at_rest
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import Commit, MirrorState, PoolView, Remedy, ReplicaState, Step
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Vm

__all__ = ["Verdict", "missing_at_rest", "successors", "wrong_state", "wrong_step"]


class Verdict(Enum):
    INTERRUPTED = "its links are interrupted"
    RECONNECTABLE = "an interruption of its network or power has ended"
    POORLY_CONNECTED = "it is poorly connected"
    UNREACHABLE = "the host cannot reach it"
    RETURNED = "an outdated replica has returned"
    FAILING = "its drive is failing"
    PEER_FAILING = "a peer's drive is failing"
    HOLDING = "the cluster is shutting down"
    STARTING = "it has just started"
    PATIENT = "absent servers may return"
    BUSY = "other disks go first"
    GUEST_ACTIVE = "the guest has not paused"
    STEP_FAILED = "a step has just failed"
    RESYNC_FAILED = "a resync has just failed"
    TASK_FAILED = "a task has just failed"
    AHEAD = "it alone has the writes of an isolated guest"


def _inputs(copies: Copies, replica: ReplicaState, view: PoolView) -> dict[Verdict, dict[str, Any]]:
    """Return the fields of `PoolView` and `ReplicaState` that each verdict changes, and the servers for `Peer` ones."""
    itself, alive = (view.name,), tuple(name for name, it in view.peers.items() if it.address)
    linked, peer = tuple(name for name in alive if view.peers[name].answers), frozenset(alive[:1])
    dropped = frozenset(copies.holders) - {copies.joining, *copies.complete}
    return {
        Verdict.INTERRUPTED: {"remedy": [(replica.mirrors, Remedy.WAIT)]},
        Verdict.RECONNECTABLE: {"remedy": [(linked, Remedy.RECONNECT)], "kept_power": [(linked, True)]},
        Verdict.POORLY_CONNECTED: {"well_connected": [(alive, True), (itself, False)]},
        Verdict.UNREACHABLE: {"host_reaches": [(alive, True), (itself, False)]},
        Verdict.RETURNED: {"outdated": [(dropped, True)]},
        Verdict.FAILING: {"failing": [(itself, True)]},
        Verdict.PEER_FAILING: {"failing": [(peer, True)]},
        Verdict.HOLDING: {"holds": True},
        Verdict.STARTING: {"starting": True, "settled": False, "leads": False, "answers": [(peer, None)]},
        Verdict.PATIENT: {"excused": [({*NAMES} - {*itself, *alive}, True)], "expected": [(dropped, True)]},
        Verdict.BUSY: {"copying": True, "may_move": False, "may_discard": False},
        Verdict.GUEST_ACTIVE: {"guest_is_idle": False},
        Verdict.STEP_FAILED: {"pausing": True},
        Verdict.RESYNC_FAILED: {"avoided": peer},
        Verdict.TASK_FAILED: {"task_problem": "no space", "task_may_retry": False},
        Verdict.AHEAD: {"ahead": True},
    }


@dataclass(frozen=True)
class _Convinced:
    """Decides like ``decide``, but with some verdicts."""

    decide: Decide
    verdicts: tuple[Verdict, ...]

    def __call__(self, vm: Vm, disk: DiskState, replica: ReplicaState, view: PoolView) -> Step | None:
        assert vm.copies is not None
        for verdict in self.verdicts:
            for field, value in _inputs(vm.copies, replica, view)[verdict].items():
                if hasattr(replica, field):
                    replica = replace(replica, **{field: value})
                elif hasattr(view, field):
                    view = replace(view, **{field: value})
                else:
                    for names, fact in value:
                        view = view.with_peers(names, **{field: fact})
        # The model has the handover after a power cut, but no guest restart.
        if Verdict.RECONNECTABLE in self.verdicts and not disk.open:
            step = self.decide(vm, replace(disk, lost_generation=disk.generation), replica, view)
            if isinstance(step, Commit):
                return step
        return self.decide(vm, disk, replica, view)


def successors(
    world: World, decide: Decide = next_step, combinations: Collection[tuple[Verdict, ...]] = ()
) -> Iterator[tuple[str, World]]:
    """Yield the steps of the other models, and those that a server takes only because of a verdict.

    ``combinations`` are the verdicts that a server may hold at once. By default, it holds any single one.
    """
    yield from replication.successors(world, decide)
    yield from volume_tasks.successors(world)
    for number, server in enumerate(world.servers):
        if not (world.verdicts and server.up):
            continue
        usual = replication.chosen(world, number, decide)
        for verdicts in combinations or [(verdict,) for verdict in Verdict]:
            if Verdict.FAILING in verdicts and any(each.failed for each in world.servers):
                continue  # The model lets only one drive fail at a time.
            step = replication.chosen(world, number, _Convinced(decide, verdicts))
            if step is not None and step != usual:
                for name, after in replication.apply_step(replace(world, verdicts=world.verdicts - 1), number, step):
                    yield f"{name}, because {' and '.join(verdict.value for verdict in verdicts)}", after


def wrong_state(world: World) -> str:
    return replication.wrong_state(world) or volume_tasks.wrong_state(world)


def wrong_step(before: World, name: str, world: World) -> str:
    """Also check what the model's mirrors hide: a real mirror that has never connected holds no write."""
    for earlier, server in zip(before.servers, world.servers, strict=True):
        if server.open - earlier.open and any(it.strict and it.state is MirrorState.BROKEN for it in server.mirrors):
            return "an export is opened beside a broken mirror"
    return replication.wrong_step(before, name, world)
