"""Computes traffic interruptions and rule activation times from the recorded echoes of each flow."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.trials import Trial
from plasmacloud.verify.files import read_lines

EXPECTATIONS: Final = "expectations.jsonl"


class Expectation(msgspec.Struct, frozen=True):
    """The flows to check in a trial, recorded before the fault.

    ``steady`` flows must be unaffected, ``failing_over`` flows need another gateway, and ``opened`` flows are allowed
    by the new rule.
    """

    trial: int
    steady: list[str]
    failing_over: list[str] = []
    opened: list[str] = []
    own: list[str] = []
    """The flows of a host whose switch is hit by the fault and must recover by itself."""
    needs_probes: bool = False
    """Whether only the probes of the uplink can detect the fault, which takes longer than the loss of a host."""
    paused_ms: float = 0.0
    """For how long a migration paused the guest. This is recorded after the fault, and replaces the earlier record."""


class Measured(NamedTuple):
    """The measurements of one trial.

    ``times_ms`` has the worst flow of each kind. ``early`` lists flows that passed before a rule allowed them.
    """

    trial: int
    fault: str
    times_ms: dict[str, float]
    early: list[str]


def longest_silence_ms(echoes_ns: Sequence[int], from_ns: int, to_ns: int) -> float:
    """Return the longest gap between echoes that overlaps the interval. An open gap counts up to ``to_ns``."""
    first, last = bisect_left(echoes_ns, from_ns), bisect_left(echoes_ns, to_ns)
    moments = [echoes_ns[first - 1] if first else from_ns, *echoes_ns[first:last], to_ns]
    return max(later - earlier for earlier, later in pairwise(moments)) / 1e6


def measure(case: Case, directory: Path) -> list[Measured]:
    """Return the measurements of each trial whose fault window was closed."""
    echoes: dict[str, list[int]] = defaultdict(list)
    for op in sorted(case.record.history, key=lambda op: op.return_ns):
        echoes[op.node].append(op.return_ns)
    trials = {trial.number: trial for trial in case.trials if trial.closed_ns}
    expected: list[Expectation] = list(read_lines(directory / EXPECTATIONS, Expectation)) if trials else []
    latest = {each.trial: each for each in expected}
    return [measure_trial(trials[number], each, echoes) for number, each in latest.items() if number in trials]


def measure_trial(trial: Trial, expected: Expectation, echoes: Mapping[str, Sequence[int]]) -> Measured:
    """Measure one trial. ``echoes`` maps each flow to its sorted echo times."""
    assert trial.fault is not None
    assert trial.closed_ns is not None
    at_ns, closed_ns = trial.fault.at_ns, trial.closed_ns
    whole_ns = closed_ns if trial.caught_up is None else trial.caught_up.at_ns
    first = {flow: next((ns for ns in echoes[flow] if ns > trial.began_ns), closed_ns) for flow in expected.opened}
    times = {
        "interruption": [
            max(0.0, longest_silence_ms(echoes[flow], at_ns, whole_ns) - expected.paused_ms) for flow in expected.steady
        ],
        "change": [(ns - at_ns) / 1e6 for ns in first.values()],
        "uplink" if expected.needs_probes else "gateway": [
            longest_silence_ms(echoes[flow], at_ns, closed_ns) for flow in expected.failing_over
        ],
        "own_host": [longest_silence_ms(echoes[flow], at_ns, whole_ns) for flow in expected.own],
        "return": [longest_silence_ms(echoes[flow], closed_ns, whole_ns) for flow in expected.failing_over],
    }
    early = [flow for flow, ns in first.items() if ns < at_ns]
    return Measured(trial.number, trial.fault.fault, {name: max(each) for name, each in times.items() if each}, early)
