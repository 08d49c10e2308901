"""Trends of a long storm: memory against what was written, and recoveries at first and at last."""

import msgspec
import pytest
from lab_handmade import MS, good_record, plan, trial_events

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.scenarios.storm.duration import WRITES_MAX, minutes_for, rate_for, rounds_for
from plasmacloud.lab.scenarios.storm.trends import check_memory, check_recovery, ends
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.events import MemoryUsed


def soaked(*mib: float) -> Case:
    """A record of few writes, with the memory of one node after each round."""
    base = good_record()
    used = [MemoryUsed(at_ns=at * MS, trial=1, node="n1", resident_kib=int(each * 1024)) for at, each in enumerate(mib)]
    return Case(msgspec.structs.replace(base, plan=plan("soak"), events=[*base.events, *used]))


def test_memory_that_grows_without_writes_is_a_leak() -> None:
    found = check_memory(soaked(*range(100, 400, 10)))
    assert found.verdict is Verdict.FAIL
    assert "n1 grew by 200 MiB" in found.findings[0]


def test_a_memory_plateau_passes_and_too_few_rounds_are_inconclusive() -> None:
    assert check_memory(soaked(*[100] * 10, *[150] * 20)).verdict is Verdict.PASS
    assert check_memory(soaked(100, 101)).verdict is Verdict.INCONCLUSIVE
    assert check_memory(soaked()).verdict is Verdict.INCONCLUSIVE


@pytest.mark.parametrize(
    ("late_ms", "verdict"), [(1000, Verdict.PASS), (2400, Verdict.PASS), (2600, Verdict.FAIL), (100, Verdict.PASS)]
)
def test_late_recovery_times_are_compared_with_early_ones(late_ms: float, verdict: Verdict) -> None:
    times = [(number, 1000.0 if number <= 10 else late_ms) for number in range(1, 31)]
    assert check_recovery(soaked(), times).verdict is verdict
    assert check_recovery(soaked(), times[:5]).verdict is Verdict.INCONCLUSIVE


@pytest.mark.parametrize("restarts_in_five_rounds", [2, 3])
@pytest.mark.parametrize(
    ("writes", "late_restart_ms", "late_other_ms", "verdict"),
    [
        (600_000, 3000, 300, Verdict.PASS),
        (600, 3000, 300, Verdict.FAIL),
        (600_000, 7000, 300, Verdict.FAIL),
        (600_000, 800, 1500, Verdict.FAIL),
    ],
)
def test_only_restarts_may_slow_down_with_the_data_whichever_kind_of_round_prevails(
    restarts_in_five_rounds, writes, late_restart_ms, late_other_ms, verdict
):
    events, times = [], []
    for number in range(1, 31):
        early_ms, late_ms = 300, late_other_ms
        if number % 5 < restarts_in_five_rounds:
            events += trial_events(number, number * 1000)
            early_ms, late_ms = 800, late_restart_ms
        times.append((number, early_ms if number <= 10 else late_ms))
    case = Case(msgspec.structs.replace(soaked().record, events=events))
    case.outcomes = msgspec.structs.replace(case.outcomes, ok=writes)
    assert check_recovery(case, times).verdict is verdict


@pytest.mark.parametrize(("rounds", "is_old_evidence"), [(12, False), (30, True)])
def test_short_runs_and_old_evidence_are_judged_by_the_common_median(rounds, is_old_evidence):
    record, restarted = soaked().record, range(rounds // 2 + 2, rounds + 1)
    if is_old_evidence:
        record = msgspec.structs.replace(
            record, plan=msgspec.structs.replace(record.plan, thresholds={"recovery_max_growth": 2})
        )
    events = [event for number in restarted for event in trial_events(number, number * 1000)]
    times = [(number, 9000 if number in restarted else 300) for number in range(1, rounds + 1)]
    check = check_recovery(Case(msgspec.structs.replace(record, events=events)), times)
    assert (check.verdict, check.measured) == (Verdict.FAIL, "p50 300 ms, then 9000 ms")


def test_the_ends_of_a_series_are_its_first_and_last_third() -> None:
    assert ends([1, 2, 3, 50, 60, 70, 7, 8, 9]) == (2, 8)
    assert ends([5]) == (5, 5)


@pytest.mark.parametrize("minutes", [0.1, 5, 60, 480, 1440])
def test_longer_storms_write_more_slowly_so_that_they_can_be_judged(minutes: float) -> None:
    rate = rate_for(minutes)
    assert rate * minutes * 60 <= WRITES_MAX
    assert rounds_for(minutes, min(rate, 800)) >= 1
    assert minutes_for(rounds_for(minutes, 800)) <= minutes + 0.1
