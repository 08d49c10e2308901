"""Clusters that begin with an older program: they are upgraded, and members that get it wrong are found."""

import msgspec
import pytest
from rule_breakers import breaks, is_found

from plasmacloud.chainfire.membership.view import MembershipView
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.replica.version_tasks import VersionTasks
from plasmacloud.chainfire.state.cluster_version import FIRST, LEASES, NEWEST
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.chainfire.state.state_meta import Applied
from plasmacloud.sim.clients import lease_holders
from plasmacloud.sim.options import SMALL, FaultKind, Options, WorkloadOptions
from plasmacloud.sim.simulation import Simulation, SimulationOutcome

READY = "the version rises when every member is ready"
MAX_SEEDS = 6


def upgraded(seed: int, *more: FaultKind) -> SimulationOutcome:
    gaps = {FaultKind.UPGRADE: 4.0, **dict.fromkeys(more, 5.0)}
    options = Options(seed=seed, fault_phase_s=40.0, mean_gap_s=gaps, workload=WorkloadOptions(holders=1))
    return Simulation(options).run()


@pytest.mark.extended
def test_an_upgraded_cluster_grants_leases() -> None:
    outcome = upgraded(1, FaultKind.KILL, FaultKind.PARTITION)
    assert not outcome.failed, outcome.text
    assert outcome.counts["versions proposed"]
    assert outcome.counts["leases granted"]


@pytest.mark.parametrize("way", ["log", "snapshot"])
def test_a_member_that_misses_the_version_change_catches_up(way: str) -> None:
    """The member dies before the change reaches it, and catches up from either the log or a snapshot."""
    tuning = msgspec.structs.replace(SMALL, keep_entries=4, max_entries=8) if way == "snapshot" else SMALL
    gaps = {FaultKind.UPGRADE: 2.0}
    simulation = Simulation(Options(seed=1, fault_phase_s=40.0, mean_gap_s=gaps, tuning=tuning))
    cluster = simulation.cluster
    raising = cluster.upgrades.proposed
    missed: list[int] = []

    def die() -> None:
        leader = cluster.leader()
        victim = next(node for node in cluster.alive() if node is not leader)
        assert victim.member is not None
        missed.append(victim.member.machine.cluster.version)
        cluster.kill(victim, power_lost=True)
        cluster.restart_later(victim, 10.0)

    def proposed(data: bytes, members: frozenset[int], leader: int) -> None:
        before = cluster.trace.counts.get("versions proposed", 0)
        raising(data, members, leader)
        if cluster.trace.counts.get("versions proposed", 0) > before:
            cluster.world.after(0, die)

    cluster.upgrades.proposed = proposed  # type: ignore[method-assign]
    outcome = simulation.run()
    assert not outcome.failed, outcome.text
    assert missed == [FIRST]
    assert (outcome.counts.get("snapshots installed", 0) > 0) == (way == "snapshot")
    assert {node.program for node in cluster.nodes.values()} == {NEWEST}


class AsksTheMajority(VersionTasks):
    """Raises the version as soon as a majority supports it."""

    def next_version(self, view: MembershipView) -> int | None:
        ready = [member for member in view.members if (member.accepts or 0) > view.cluster_version]
        return view.cluster_version + 1 if 2 * len(ready) > len(view.members) else None


class RaisesForMost(Replica):
    version_tasks_class = AsksTheMajority


class NeverRaises(Replica):
    class version_tasks_class(VersionTasks):
        def next_version(self, view: MembershipView) -> int | None:
            return None


class LeadersRaiseForThemselves(StateMachine):
    """Applies the version change on only some members."""

    def _execute_for_members(self, kind: int, body: bytes, want_reply: bool) -> Applied:
        if kind == CommandKind.RAISE_VERSION and self.member_id % 2:
            return Applied(b"")
        return super()._execute_for_members(kind, body, want_reply)


MUTANTS = {
    "raised for a majority": breaks(READY, FaultKind.UPGRADE, replica_class=RaisesForMost),
    "never raised": breaks(READY, FaultKind.UPGRADE, replica_class=NeverRaises),
    "not raised everywhere": breaks("state machine safety", FaultKind.UPGRADE, machine_class=LeadersRaiseForThemselves),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_of_the_version_change_is_found(name: str) -> None:
    assert is_found(MUTANTS[name], MAX_SEEDS)


def test_a_command_that_an_older_program_does_not_know_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """As if a member granted leases whatever the version is."""
    monkeypatch.setattr(lease_holders, "LEASES", LEASES - 1)
    outcome = upgraded(1)
    assert outcome.rule == "no member executes an unknown command"
