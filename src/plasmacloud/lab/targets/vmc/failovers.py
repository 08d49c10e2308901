"""Reconstructs from the evidence where, when and in which steps each VM of a failed host recovered.

A VM counts as recovered at its first tick: the guest's own write, observed on the disk. The intermediate steps use the
timestamps of the controller and the host, which run on the same machine as the lab. They are clamped to the measured
interval, so that the parts add up to it.
"""

import gzip
import re
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path

import msgspec

from plasmacloud.base.errors import reported_as
from plasmacloud.guests.ticker import Tick, TickLog, read_log
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.observations import AgentBack, ClusterState, OldCopy, Processes, StoreBack, VmBefore
from plasmacloud.lab.targets.vmc.store_records import Change, MoveSeen, OwnerSeen
from plasmacloud.verify.files import UnreadableEvidence, read_optional_lines
from plasmacloud.verify.history import Op

PARTS = ("detect_ms", "fence_ms", "place_ms", "boot_ms")
_PRINTED = re.compile(rb"boot ([0-9A-Fa-f]+)|T([0-9A-Fa-f]+)\r?\n")


class Evidence(msgspec.Struct, frozen=True):
    """The loaded evidence files of a VM suite."""

    ticks: dict[str, list[Op]]
    """The writes observed for each VM, in time order."""
    changes: list[Change]
    situations: list[ClusterState]
    processes: list[Processes]
    old_copies: list[OldCopy]
    agents: list[AgentBack]
    store_back: list[StoreBack]
    disks: dict[tuple[int, str], TickLog]
    """The saved disk contents, by trial and VM."""
    consoles: dict[tuple[int, str], tuple[Tick, ...]]
    """The ticks that each VM printed on the failed host, by trial and VM."""


class Failover(msgspec.Struct, frozen=True):
    """The recovery of one VM in one trial. ``ticked_ns`` is None if no new boot of the VM ever wrote."""

    trial: int
    vm: str
    before: VmBefore
    fault_ns: int
    ticked_ns: int | None
    boot: int
    """The boot number of the first tick after the restart."""
    owner: OwnerSeen | None
    """The VM's owner at that tick, or at the end of the trial if there was none."""
    parts_ms: dict[str, float]
    """The duration of each failover step; empty if a step has no timestamp."""

    @property
    def took_ms(self) -> float | None:
        return None if self.ticked_ns is None else (self.ticked_ns - self.fault_ns) / 1e6

    def __str__(self) -> str:
        return f"trial {self.trial}: {self.vm}"


def load(case: Case, directory: Path) -> Evidence:
    """Load a scenario's evidence. Raises `UnreadableEvidence`."""
    disks, consoles = {}, {}
    ticks: dict[str, list[Op]] = {}
    for tick in sorted(
        [*case.record.history, *read_optional_lines(directory / names.OTHER_TICKS, Op)], key=lambda op: op.return_ns
    ):
        ticks.setdefault(tick.key.partition(" ")[0], []).append(tick)
    situations = read_optional_lines(directory / names.SITUATIONS, ClusterState)
    for now in situations:
        for vm, before in now.vms.items():
            disk = directory / names.disk_file(now.trial, vm)
            if disk.exists():
                disks[now.trial, vm] = read_log(_unpacked(disk))
            console = directory / names.console_file(now.trial, vm, before.host)
            if console.exists():
                consoles[now.trial, vm] = printed_ticks(console.read_bytes())
    return Evidence(
        ticks,
        read_optional_lines(directory / names.RECORDS, Change),
        situations,
        read_optional_lines(directory / names.PROCESSES, Processes),
        read_optional_lines(directory / names.OLD_COPIES, OldCopy),
        read_optional_lines(directory / names.AGENTS, AgentBack),
        read_optional_lines(directory / names.STORE_BACK, StoreBack),
        disks,
        consoles,
    )


def _unpacked(path: Path) -> bytes:
    with reported_as(UnreadableEvidence, f"{path} cannot be read", OSError, EOFError):
        return gzip.decompress(path.read_bytes())


def printed_ticks(console: bytes) -> tuple[Tick, ...]:
    """Return the acknowledged ticks in a console log, each with the boot that printed it.

    Ticks before the first ``boot`` line get boot 0. A truncated line is ignored.
    """
    boot, ticks = 0, []
    for match in _PRINTED.finditer(console):
        if match[1]:
            boot = int(match[1], 16)
        else:
            ticks.append(Tick(int(match[2], 16), boot))
    return tuple(ticks)


def failovers(case: Case, evidence: Evidence) -> list[Failover]:
    """Return a `Failover` for each VM that was on the failed host, in trial order."""
    found = []
    by_number = {trial.number: trial for trial in case.trials}
    for now in evidence.situations:
        trial = by_number.get(now.trial)
        if trial is None or trial.fault is None:
            continue
        end_ns = trial.closed_ns or case.end_ns
        for vm, before in now.vms.items():
            if now.hits(before.host):
                found.append(_failover(evidence, now, vm, trial.fault.at_ns, end_ns))
    return found


def _failover(evidence: Evidence, now: ClusterState, vm: str, fault_ns: int, end_ns: int) -> Failover:
    before = now.vms[vm]
    first = next(
        (tick for tick in evidence.ticks.get(vm, []) if tick.return_ns > fault_ns and boot_of(tick) > before.boot), None
    )
    if first is None or first.return_ns > end_ns:
        return Failover(now.trial, vm, before, fault_ns, None, 0, owner_at(evidence, vm, end_ns), {})
    owner = owner_at(evidence, vm, first.return_ns)
    move = last_move(evidence, vm, owner.generation) if owner else None
    offset_ns = now.wall_ns - now.at_ns
    parts = split(fault_ns, first.return_ns, move, offset_ns) if move else {}
    return Failover(now.trial, vm, before, fault_ns, first.return_ns, boot_of(first), owner, parts)


def split(fault_ns: int, ticked_ns: int, move: MoveSeen, offset_ns: int) -> dict[str, float]:
    """Split the outage into `PARTS`, which add up to it. Returns {} if a step was never recorded.

    ``offset_ns`` is the wall clock minus the monotonic clock of ``fault_ns`` and ``ticked_ns``.
    """
    steps = (move.detected_ns, move.fenced_ns, move.started_ns)
    if not all(steps):
        return {}
    moments = [fault_ns]
    for step in steps:
        moments.append(min(max(step - offset_ns, moments[-1]), ticked_ns))
    moments.append(ticked_ns)
    return {name: (end - begin) / 1e6 for name, (begin, end) in zip(PARTS, pairwise(moments), strict=True)}


def boot_of(tick: Op) -> int:
    """Return the number of the guest boot that wrote a tick."""
    return int(tick.value)


def changes_of(evidence: Evidence, kind: str, vm: str) -> list[Change]:
    """Return every version of one kind of record for a VM, without deletions."""
    return [change for change in evidence.changes if change.of(kind) == vm and not change.deleted]


def owner_at(evidence: Evidence, vm: str, at_ns: int) -> OwnerSeen | None:
    """Return a VM's owner record as the lab had last seen it at ``at_ns``."""
    found = [change for change in changes_of(evidence, "owners", vm) if change.at_ns <= at_ns]
    return found[-1].read(OwnerSeen) if found else None


def last_move(evidence: Evidence, vm: str, generation: int) -> MoveSeen | None:
    """Return the newest version of the move record that describes how a generation started."""
    moves = [
        change.read(MoveSeen)
        for change in evidence.changes
        if (change.of("moves") or "").startswith(f"{vm}/") and not change.deleted
    ]
    return next((move for move in reversed(moves) if move.generation == generation), None)


def acknowledged_ticks(consoles: Iterable[Sequence[Tick]]) -> set[tuple[int, int]]:
    """Return the distinct (boot, counter) pairs in all consoles."""
    return {(tick.boot, tick.counter) for ticks in consoles for tick in ticks}
