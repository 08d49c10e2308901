"""The bootstrap protocol: machines that know only some of each other's addresses form exactly one cluster.

With ``--bootstrap-expect N``, all machines get the same flags except for their name and addresses. Each machine
repeatedly exchanges what it knows with every machine it has discovered. Once it knows N machines with the same N,
including itself, it *proposes* the first N by name as founders. It durably *promises* that set when all N propose it,
and *founds* the cluster when all N have promised it. If a cluster already exists, the machine joins it.

**Safety.** Founding needs the promise of every machine in the set, and a machine promises at most once. So at most one
of two overlapping sets is ever founded. If N is more than half of the machines, any two sets overlap; with a smaller N,
the operator accepts that two clusters may form.

**Liveness (not guaranteed).** The set of discovered machines only grows, so proposals converge, and `discovery_rpc`
lets a machine propose only after it has discovered no new machine for a while. If some machines promise a set that
others have abandoned, an existing promise takes precedence over a machine's own proposal (the first by name, if there
are several). If a machine's set can never be founded because one of its machines promised another set, the machine
permanently gives up founding and joins the cluster of the others. If no cluster can form, every machine logs what the
operator has to do.

This module is pure: it maps the known reports to the next step.
"""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

from plasmacloud.base.address import Address
from plasmacloud.chainfire.state.cluster_version import FIRST


class Machine(NamedTuple):
    """A machine that takes part in the bootstrap. Machines are ordered by name, which must be unique."""

    name: str
    peer: Address
    client: Address


Founders = tuple[Machine, ...]
"""A sorted set of founding members."""


class Report(NamedTuple):
    """A machine's bootstrap state. ``promised`` is empty until the machine promises, and never changes afterwards.

    ``version`` is the newest cluster version that the machine can found or, for a member, the version its cluster was
    founded with. The value 0 stands for the first version.
    """

    sender: Machine
    expect: int
    proposed: Founders = ()
    promised: Founders = ()
    member: bool = False
    version: int = 0


class Step(Enum):
    """The next action of a bootstrapping machine."""

    WAIT = "wait"
    PROPOSE = "propose"  # announce these machines as the founders
    PROMISE = "promise"  # persist the promise, then announce it
    FOUND = "found"
    JOIN = "join"  # the cluster exists; ``founders`` are members of it


class Decision(NamedTuple):
    """A step, the machines it concerns, and the reason to log."""

    step: Step
    founders: Founders
    why: str


def decide(own: Report, others: Mapping[str, Report]) -> Decision:
    """Return a machine's next step, given its own report and the latest report of each other machine by name."""
    assert own.sender.name not in others
    members = tuple(sorted(report.sender for report in others.values() if report.member))
    if own.promised:
        return _keep(own, others, members)
    if members:
        return Decision(Step.JOIN, members, f"{members[0].name} is a member of a cluster")
    for founders in sorted({report.promised for report in others.values() if report.promised}):
        if own.sender in founders and not _broken(founders, others):
            return _agree(own, founders, others, f"promised by {_names(_promisers(founders, others))}")
    fresh = sorted([own.sender, *(r.sender for r in others.values() if r.expect == own.expect)])
    if len(fresh) < own.expect:
        return Decision(Step.WAIT, (), f"{len(fresh)} of {own.expect} machines discovered")
    return _agree(own, tuple(fresh[: own.expect]), others, "all expected machines discovered")


def common_version(own: Report, founders: Founders, others: Mapping[str, Report]) -> int:
    """Return the initial cluster version: the newest that all founders support. All compute the same value."""
    reports = [own, *(others[machine.name] for machine in founders if machine.name in others)]
    return min(max(report.version, FIRST) for report in reports)


def _keep(own: Report, others: Mapping[str, Report], members: Founders) -> Decision:
    """Decide after promising: found the cluster once all have promised, or join another if that is impossible."""
    founders = own.promised
    missing = [m for m in founders if m != own.sender and not _has_promised(m, founders, others)]
    if not missing:
        return Decision(Step.FOUND, founders, "all founders have promised")
    if not _broken(founders, others):
        return Decision(Step.WAIT, founders, f"waiting for the promise of {_names(missing)}")
    if members:
        return Decision(Step.JOIN, members, "the promised cluster cannot be founded any more, and another one exists")
    return Decision(
        Step.WAIT,
        founders,
        "the machines have promised to found different clusters, and are waiting for one to form; if none does, "
        "stop them all, remove their data directories, and start them with the same --seeds",
    )


def _agree(own: Report, founders: Founders, others: Mapping[str, Report], why: str) -> Decision:
    """Propose the set, or promise it once every machine in it proposes the same."""
    if own.sender not in founders:
        return Decision(Step.WAIT, founders, f"{_names(founders)} will found the cluster; this machine will join it")
    if own.proposed != founders:
        return Decision(Step.PROPOSE, founders, why)
    behind = [m for m in founders if m != own.sender and not _would_promise(m, founders, others)]
    if behind:
        return Decision(Step.WAIT, founders, f"waiting for {_names(behind)} to propose the same founders")
    return Decision(Step.PROMISE, founders, f"{_names(founders)} propose the same founders")


def _would_promise(machine: Machine, founders: Founders, others: Mapping[str, Report]) -> bool:
    report = others.get(machine.name)
    return report is not None and founders in (report.proposed, report.promised)


def _has_promised(machine: Machine, founders: Founders, others: Mapping[str, Report]) -> bool:
    report = others.get(machine.name)
    return report is not None and report.promised == founders


def _broken(founders: Founders, others: Mapping[str, Report]) -> bool:
    """Return whether the set can never be founded, because a founder promised another set or is already a member."""
    reports = [others[machine.name] for machine in founders if machine.name in others]
    return any(report.promised != founders and (report.promised or report.member) for report in reports)


def _promisers(founders: Founders, others: Mapping[str, Report]) -> list[Machine]:
    return sorted(report.sender for report in others.values() if report.promised == founders)


def _names(machines: "list[Machine] | Founders") -> str:
    return ", ".join(machine.name for machine in machines)
