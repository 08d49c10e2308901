"""Extends the model of `replication` by a primary's verdicts about the network, which may be wrong at any moment.

Real servers derive these verdicts from probes and timers. Here they are arbitrary, so safety cannot depend on them.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

from msgspec.structs import replace

from plasmacloud.sim.vms import replication
from plasmacloud.sim.vms.replication import Decide, World, missing_at_rest, wrong_state
from plasmacloud.vmc.storage.builtin.decisions.state import MirrorState, PoolView, ReplicaState, Step
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Vm

__all__ = ["Verdict", "missing_at_rest", "successors", "wrong_state", "wrong_step"]


class Verdict(Enum):
    INTERRUPTED = "its links are interrupted"
    RECONNECTABLE = "an interruption has ended"
    POORLY_CONNECTED = "it is poorly connected"
    UNREACHABLE = "the host cannot reach it"
    RETURNED = "an outdated replica has returned"


@dataclass(frozen=True)
class _Convinced:
    """Decides like ``decide``, but with a verdict."""

    decide: Decide
    verdict: Verdict

    def __call__(self, vm: Vm, disk: DiskState, copy: ReplicaState, view: PoolView) -> Step | None:
        assert vm.copies is not None
        match self.verdict:
            case Verdict.INTERRUPTED:
                view = replace(view, interrupted=frozenset(copy.mirrors))
            case Verdict.RECONNECTABLE:
                view = replace(view, reconnectable=view.linked)
            case Verdict.POORLY_CONNECTED:
                view = replace(view, poorly_connected=frozenset({view.name}), well_connected=frozenset(view.alive))
            case Verdict.UNREACHABLE:
                view = replace(view, host_reaches=dict.fromkeys(view.alive, True) | {view.name: False})
            case Verdict.RETURNED:
                view = replace(view, outdated=frozenset(vm.copies.holders) - {vm.copies.joining, *vm.copies.complete})
        return self.decide(vm, disk, copy, view)


def successors(world: World, decide: Decide = next_step) -> Iterator[tuple[str, World]]:
    """Yield the steps of `replication`, and those that a server takes only because of a verdict."""
    yield from replication.successors(world, decide)
    for number, server in enumerate(world.servers):
        if not (world.verdicts and server.up and server.seen.copies.server == replication.NAMES[number]):
            continue
        usual = replication.chosen(world, number, decide)
        for verdict in Verdict:
            step = replication.chosen(world, number, _Convinced(decide, verdict))
            if step is not None and step != usual:
                for name, after in replication.apply_step(replace(world, verdicts=world.verdicts - 1), number, step):
                    yield f"{name}, because {verdict.value}", after


def wrong_step(before: World, name: str, world: World) -> str:
    """Also check what the model's mirrors hide: a real mirror that has never connected holds no write."""
    for earlier, server in zip(before.servers, world.servers, strict=True):
        if server.open - earlier.open and any(it.strict and it.state is MirrorState.BROKEN for it in server.mirrors):
            return "an export is opened beside a broken mirror"
    return replication.wrong_step(before, name, world)
