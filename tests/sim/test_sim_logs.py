"""The simulator detects bugs in log truncation and snapshot installation, in runs with short logs."""

from collections.abc import Callable

import msgspec
import pytest
from noted_seeds import find_with_seeds

from plasmacloud.chainfire.running_member import RunningMember
from plasmacloud.raft_storage import install
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.raft_storage.wal_format import LogMark
from plasmacloud.raft_storage.wal_writer import AppendRequest
from plasmacloud.sim.options import SMALL, FaultKind, Options, WorkloadOptions
from plasmacloud.sim.simulation import Simulation

SEEDS = range(1, 21)
CONTROL_S = 6.0
"""The length of the runs without a mutant. A run with one ends at the first violation."""
MARKS = msgspec.structs.replace(SMALL, segment_bytes=4096, keep_entries=1, max_entries=12, unsaved_bytes=1)
"""A log that is marked and shortened all the time."""
SHORT = msgspec.structs.replace(SMALL, keep_entries=1, max_entries=12)
"""A log so short that every returning member gets a snapshot, which may replace uncommitted entries."""


class DropsWithTheNextMark(Wal):
    """Segments go with the newest mark, also when only the one before it is on the disk."""

    def _drop_segments(self) -> None:
        durable, self._durable_mark = self._durable_mark, self._mark.index
        super()._drop_segments()
        self._durable_mark = durable


class ForgetsSegments(RunningMember):
    log_class = DropsWithTheNextMark


def on_slow_disks(member_class: type[RunningMember], seed: int, duration_s: float = 60.0) -> str:
    """Run a simulation with slow disks, and return the violated rule or an empty string."""
    workload = WorkloadOptions(clients=6, think_s=0.02, value_bytes=1500)
    options = Options(
        seed=seed, tuning=MARKS, mean_gap_s={FaultKind.SLOW_DISK: 4.0}, workload=workload, fault_phase_s=duration_s
    )
    return Simulation(options, member_class=member_class).run().rule


@pytest.mark.extended
def test_deleting_segments_before_their_mark_is_durable_is_found() -> None:
    rule = "truncation is durable before a segment is deleted"
    assert on_slow_disks(RunningMember, 1, CONTROL_S) == "", "the run fails even without the mutant"
    assert find_with_seeds(lambda seed: on_slow_disks(ForgetsSegments, seed) == rule, SEEDS)


class KeepsWhatContradicts(Wal):
    """A snapshot leaves the log as it is, also where the log has another entry at its index."""

    def _mark_request(self, mark: LogMark, keep: int, on_durable: Callable[[], None] | None) -> AppendRequest:
        log = self._index
        if log.base_index < mark.index <= log.last_index:
            mark = LogMark(mark.index, log.term(mark.index), mark.conf)
        return super()._mark_request(mark, keep, on_durable)


def with_snapshots_for_deposed_leaders(seed: int, duration_s: float = 60.0) -> str:
    gaps = {FaultKind.ISOLATE_EACH_LEADER: 3.0, FaultKind.PARTITION: 5.0}
    workload = WorkloadOptions(clients=6, think_s=0.02)
    return (
        Simulation(Options(seed=seed, tuning=SHORT, mean_gap_s=gaps, workload=workload, fault_phase_s=duration_s))
        .run()
        .rule
    )


@pytest.mark.extended
def test_a_snapshot_that_leaves_a_log_which_contradicts_it_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    assert with_snapshots_for_deposed_leaders(1, CONTROL_S) == "", "the run fails even without the mutant"
    monkeypatch.setattr(install, "Wal", KeepsWhatContradicts)
    assert find_with_seeds(lambda seed: bool(with_snapshots_for_deposed_leaders(seed)), SEEDS)
