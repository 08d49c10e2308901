"""Checks that most scenarios share. They are pure functions of the loaded evidence.

- `rto` and `rejoin` limit the outages, and the time that a restarted node takes to catch up.
- `rpo` requires every acknowledged write on every node, and is INCONCLUSIVE if a node was not read. The lab waits for a
  barrier write to reach all nodes, and reads each one at the barrier's revision.
- `integrity` fails if a record has a wrong value or revision, was applied twice, was reported as not executed, or was
  never written.
- `order` requires revisions that are unique and consistent with real time.
- `linearizable` finds stale reads and comparisons on old data, which writes to unique keys cannot reveal. It is
  INCONCLUSIVE if the search was abandoned or had fewer than 20 responses.
- `one-leader-per-term` requires that all status polls agree on each term's leader.
- `completed` requires that every step ran, and that no server exited unexpectedly.

Other checks validate the experiment. A fault without proof makes it INCONCLUSIVE, and too little traffic makes it VOID.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable
from functools import cached_property
from itertools import pairwise, zip_longest
from operator import attrgetter, itemgetter

import msgspec

from plasmacloud.lab.engine.recorder import Record
from plasmacloud.lab.engine.trials import Trial, assemble
from plasmacloud.verify.availability import (
    Gap,
    acknowledgement_times,
    cadence_ms,
    longest_gap,
    split_outage,
    traffic,
)
from plasmacloud.verify.checks import Check, Verdict, shorten
from plasmacloud.verify.counterexample import summary
from plasmacloud.verify.events import LoopStall, Stopped, UnexpectedExit
from plasmacloud.verify.history import Op, Outcome, OutcomeCounts, broken_assumptions, count_outcomes
from plasmacloud.verify.leadership import check_leadership
from plasmacloud.verify.ledger import Disagreement, LedgerResult, check_ledger
from plasmacloud.verify.linearizability import Result
from plasmacloud.verify.observations import StatusSample
from plasmacloud.verify.order import check_real_time_order, check_same_everywhere
from plasmacloud.verify.reads import check_reads
from plasmacloud.verify.registers import check_registers
from plasmacloud.verify.search import Answer
from plasmacloud.verify.statistics import summarize

REGISTER_STEPS = 3_000_000
"""Search limit per contended key. It counts steps, not time, so that re-evaluation gives the same verdict."""
REGISTER_MIN = 20
"""With fewer successful operations on contended keys, the linearizability check is inconclusive."""
_SENT_NS = attrgetter("sent_ns")


class Outage(msgspec.Struct, frozen=True):
    """The service outage caused by the fault of one trial."""

    trial: int
    gap: Gap
    detect_ms: float | None
    elect_ms: float | None
    serve_ms: float | None


class Case:
    """The evidence of one scenario, with cached values that several checks derive from it.

    A trial that was cut short by the user or by a failure of the lab itself is in ``unfinished`` instead of ``trials``,
    because the events that it lacks might still have occurred.
    """

    def __init__(self, record: Record) -> None:
        self.record = record
        self.plan = record.plan
        every = assemble(record.events)
        self.cut_short = any(isinstance(event, Stopped) and event.cause != "target" for event in record.events)
        self.unfinished: list[Trial] = [trial for trial in every if self.cut_short and trial.closed_ns is None]
        self.trials: list[Trial] = [trial for trial in every if trial not in self.unfinished]
        self.ack_ns = acknowledgement_times(record.history)

    @cached_property
    def ledger(self) -> LedgerResult:
        """The result of comparing the write history with the data read back from the nodes."""
        return check_ledger(self.record.history, self.record.readings)

    @cached_property
    def outcomes(self) -> OutcomeCounts:
        """The number of operations with each outcome."""
        return count_outcomes(self.record.history)

    @cached_property
    def registers(self) -> Result:
        """The result of the linearizability check on the contended keys."""
        return check_registers(self.record.registers, max_steps=REGISTER_STEPS, numbered=self.plan.traits.numbered)

    @cached_property
    def end_ns(self) -> int:
        """The latest timestamp in the evidence."""
        last_event = max((event.at_ns for event in self.record.events), default=0)
        return max([last_event, *(op.return_ns for op in self.record.history)])

    @cached_property
    def outages(self) -> list[Outage]:
        """The outage of each trial in which a fault was injected."""
        return [self._outage(trial) for trial in self.trials if trial.fault is not None]

    @cached_property
    def _statuses_by_time(self) -> list[StatusSample]:
        return sorted(self.record.statuses, key=_SENT_NS)

    def _outage(self, trial: Trial) -> Outage:
        assert trial.fault is not None
        fault_ns = trial.fault.at_ns
        gap = longest_gap(self.ack_ns, fault_ns, max(fault_ns, trial.closed_ns or self.end_ns))
        statuses = self._statuses_by_time
        first = bisect_left(statuses, fault_ns, key=_SENT_NS)
        window = statuses[first : bisect_right(statuses, trial.closed_ns or self.end_ns, key=_SENT_NS)]
        survivors = {s.node for s in window} - set(trial.fault.nodes)
        split = split_outage(fault_ns, gap, trial.leader_member, trial.term, window, survivors)
        if not self.plan.traits.numbered:  # Followers do not report a leader, so detection time is unobservable.
            took_ms = None if split.elect_ms is None else (split.detect_ms or 0.0) + split.elect_ms
            return Outage(trial.number, gap, None, took_ms, split.serve_ms)
        return Outage(trial.number, gap, split.detect_ms, split.elect_ms, split.serve_ms)

    @property
    def rejoins_ms(self) -> list[float]:
        """The rejoin time of each trial that has one."""
        return [trial.rejoin_ms for trial in self.trials if trial.rejoin_ms is not None]

    def longest_stall_ms(self) -> float:
        """Return the longest stall of the lab's own event loop."""
        return max((event.late_ms for event in self.record.events if isinstance(event, LoopStall)), default=0.0)

    def cadence_before_faults_ms(self) -> float | None:
        """Return the longest gap in traffic before any fault. Shorter outages cannot be distinguished from noise."""
        pauses = [cadence_ms(self.ack_ns, trial.began_ns, trial.fault.at_ns) for trial in self.trials if trial.fault]
        return max((pause for pause in pauses if pause is not None), default=None)


def check_completed(case: Case, planned: int) -> Check:
    """Check that all trials and steps ran, and that no server exited unexpectedly."""
    done = sum(trial.complete for trial in case.trials)
    findings: list[str] = []
    verdict = Verdict.PASS if done >= planned else Verdict.INCONCLUSIVE
    for event in case.record.events:
        match event:
            case Stopped():
                findings.append(f"stopped by the {event.cause}: {event.reason}")
                verdict = Verdict.FAIL if event.cause == "target" else max_verdict(verdict, Verdict.INCONCLUSIVE)
            case UnexpectedExit():
                words = f": {event.words}" if event.words else ""
                findings.append(
                    f"{event.node} (process {event.pid}) exited unexpectedly with status {event.status}{words}"
                )
                verdict = Verdict.FAIL
            case _:
                pass
    measured = f"{done} of {planned} trials" if planned else "stopped early" if findings else "all steps"
    if 0 < planned < done:  # A storm of a given duration runs as many trials as fit.
        measured = f"{done} trials"
    return Check("completed", verdict, measured, f"{planned} trials" if planned else "all steps", shorten(findings))


def max_verdict(one: Verdict, two: Verdict) -> Verdict:
    """Return FAIL if ``one`` is FAIL, otherwise ``two``."""
    return one if one is Verdict.FAIL else two


def check_assumptions(case: Case) -> Check:
    """Check the assumptions that the other checks make about the history."""
    findings = broken_assumptions(case.record.history)
    return Check.of(
        "history", findings, f"{case.outcomes.total} writes", "sequential clients, unique keys", Verdict.INCONCLUSIVE
    )


def check_traffic(case: Case) -> Check:
    """Check that enough writes were acknowledged before every fault. Otherwise the run is void."""
    required = case.plan.min_traffic
    counts = [
        (trial.number, traffic(case.ack_ns, trial.began_ns, trial.fault.at_ns, required))
        for trial in case.trials
        if trial.fault is not None
    ]
    short = [
        f"trial {n}: {gate.acknowledged} acknowledged writes before the fault" for n, gate in counts if not gate.passed
    ]
    # A run that was stopped before its first fault is inconclusive, not void: no experiment took place.
    bad = Verdict.VOID if counts or not case.cut_short else Verdict.INCONCLUSIVE
    findings = short if counts else ["no fault was injected"]
    least = min((gate.acknowledged for _, gate in counts), default=0)
    return Check.of("traffic", findings, f"at least {least} writes before each fault", f">= {required} writes", bad)


def check_total_traffic(case: Case, required: int) -> Check:
    """Check that enough writes were acknowledged in total, for scenarios without a fault."""
    verdict = Verdict.PASS if case.outcomes.ok >= required else Verdict.VOID
    return Check("traffic", verdict, f"{case.outcomes.ok} acknowledged writes", f">= {required} writes")


def check_fault_landed(case: Case) -> Check:
    """Check that every injected fault has proof that it took effect."""
    injected = sum(len(trial.faults) for trial in case.trials)
    unproven = [
        f"trial {t.number}: {proof.evidence if proof else 'no proof was recorded'}"
        for t in case.trials
        for _, proof in zip_longest(t.faults, t.proofs[: len(t.faults)])
        if proof is None or not proof.landed
    ]
    unproven += [
        f"trial {t.number}: {r.node} has the same process {r.new_pid} as before its restart"
        for t in case.trials
        for r in t.restarts
        if r.old_pid == r.new_pid
    ]
    findings = unproven if injected else ["no fault was injected"]
    measured = f"{max(0, injected - len(unproven))} of {injected} proven"
    return Check.of("fault-landed", findings, measured, "all proven", Verdict.INCONCLUSIVE)


def check_rpo(case: Case) -> Check:
    """Check that no acknowledged write is missing on any node."""
    ledger = case.ledger
    lost = ledger.lost_keys()
    missing_on: dict[str, list[str]] = defaultdict(list)
    details: dict[str, str] = {}
    for finding in ledger.of_kind(Disagreement.LOST):
        missing_on[finding.key].append(finding.node)
        details[finding.key] = f"trial {finding.trial}: {finding.detail}"
    findings = [f"lost {key} on {', '.join(missing_on[key])}; {details[key]}" for key in missing_on]
    measured = f"{len(lost)} of {ledger.acknowledged} acknowledged writes lost"
    check = Check.of("rpo", findings, measured, "0 lost, on every node")
    return check.needs(not ledger.unread and case.record.readings, *(ledger.unread or ["nothing was read back"]))


def check_integrity(case: Case) -> Check:
    """Check that each write is stored once, with the right value and revision, and that nothing else is stored."""
    kinds = [kind for kind in Disagreement if kind is not Disagreement.LOST]
    wrong = case.ledger.of_kind(*kinds)
    findings = [str(finding) for finding in wrong]
    tally = ", ".join(f"{len(case.ledger.of_kind(kind))} {kind.value}" for kind in kinds if case.ledger.of_kind(kind))
    check = Check.of("integrity", findings, tally or "every write as it was sent, applied once", "no disagreement")
    return check.needs(case.record.readings, "nothing was read back")


def check_replicas(case: Case) -> Check:
    """Check that all nodes hold the same records at the same revisions."""
    result = check_same_everywhere(case.record.readings)
    complete = bool(case.record.readings) and all(r.complete for r in case.record.readings)
    measured = f"{len(result.findings)} differences in {result.compared} records"
    check = Check.of("replicas-equal", result.findings, measured, "no difference")
    return check.needs(complete, "some nodes could not be read back")


def check_order(case: Case) -> Check:
    """Check that the order of writes is consistent with real time."""
    result = check_real_time_order(case.record.history)
    measured = f"{len(result.findings)} contradictions in {result.compared} writes"
    return Check.of("order", result.findings, measured, "no contradiction")


def check_one_leader_per_term(case: Case) -> Check:
    """Check that the status responses name at most one leader per term."""
    result = check_leadership(case.record.statuses, term_lags=case.plan.traits.term_lags)
    measured = f"{result.terms} terms in {result.samples} status responses"
    if result.excused:
        measured += f", {result.excused} with a lagging term ignored"
    check = Check.of("one-leader-per-term", result.findings, measured, "at most 1 leader per term")
    return check.needs(result.leaders, "no node ever reported a leader")


def check_longest(
    name: str, values_ms: list[tuple[int, float]], open_trials: Iterable[int], threshold_ms: float
) -> Check:
    """Check the longest per-trial duration against a threshold. A trial in ``open_trials`` timed out and fails."""
    findings = [f"trial {trial}: {value:.0f} ms" for trial, value in values_ms if value > threshold_ms]
    findings += [f"trial {trial}: did not recover within the deadline" for trial in open_trials]
    if not values_ms and not findings:
        return Check(name, Verdict.INCONCLUSIVE, "not measured", f"max <= {threshold_ms:g} ms")
    measured = "not reached"
    if values_ms:
        summary = summarize([value for _, value in values_ms])
        measured = f"p50 {summary.p50:.1f} ms, max {summary.maximum:.1f} ms over {summary.n} trials"
    return Check.of(name, findings, measured, f"max <= {threshold_ms:g} ms")


def has_length(case: Case, outage: Outage) -> bool:
    """Return whether the outage has a meaningful length: service resumed, or the lab waited for the full deadline.

    The lab stops waiting early when the last node has exited.
    """
    return not outage.gap.open or outage.gap.length_ms >= case.plan.recovery_deadline_s * 1000


def check_rto(case: Case, name: str = "rto") -> Check:
    """Check the longest time without an acknowledged write around each fault against ``rto_max_ms``."""
    values = [(outage.trial, outage.gap.length_ms) for outage in case.outages if has_length(case, outage)]
    open_trials = [outage.trial for outage in case.outages if outage.gap.open]
    return check_longest(name, values, open_trials, case.plan.threshold("rto_max_ms"))


def check_rejoin(case: Case) -> Check:
    """Check that each restarted node caught up within ``rejoin_max_ms``."""
    restarted = [trial for trial in case.trials if trial.restarts]
    values = [(t.number, t.rejoin_ms) for t in restarted if t.rejoin_ms is not None]
    behind = [t.number for t in restarted if t.caught_up is not None and not t.caught_up.ok]
    return check_longest("rejoin", values, behind, case.plan.threshold("rejoin_max_ms"))


def check_stale_reads(case: Case) -> Check:
    """Check that every linearizable read reflects all writes acknowledged before the read was sent."""
    result = check_reads(case.record.history, case.record.reads)
    measured = f"{len(result.findings)} stale of {result.compared} successful reads, {len(case.record.reads)} sent"
    check = Check.of("linearizable-reads", result.findings, measured, "0 stale")
    return check.needs(result.compared, "no read succeeded")


def check_linearizable(case: Case) -> Check:
    """Check that the operations on the contended keys are linearizable."""
    result = case.registers
    findings = [f"{part.key}: not decided within {part.reason}" for part in result.parts if part.reason]
    verdict = Verdict.INCONCLUSIVE if result.answer is Answer.UNKNOWN else Verdict.PASS
    if result.answer is Answer.VIOLATION:
        verdict, findings = Verdict.FAIL, [line for each in result.violations() for line in summary(each)] + findings
    answered = sum(op.outcome is Outcome.OK for op in case.record.registers)
    if verdict is Verdict.PASS and answered < REGISTER_MIN:
        verdict, findings = Verdict.INCONCLUSIVE, [f"only {answered} operations on contended keys succeeded"]
    opened = sum(op.outcome is Outcome.INFO for op in case.record.registers)
    measured = (
        f"{len(result.violations())} of {len(result.parts)} contended keys not linearizable; "
        f"{answered} responses, {opened} unknown outcomes"
    )
    return Check("linearizable", verdict, measured, "every key linearizable", shorten(findings))


def data_checks(case: Case, *, contended: bool = True) -> list[Check]:
    """Return the data and leadership checks that apply to every scenario.

    ``contended`` adds the linearizability check. Turn it off if the scenario may discard acknowledged writes on
    purpose.
    """
    traits = case.plan.traits
    return [
        check_rpo(case),
        check_integrity(case),
        *([check_replicas(case)] if traits.separate_nodes else []),
        *([check_order(case)] if traits.numbered else []),
        *([check_linearizable(case)] if contended and traits.linearizable else []),
        *([check_one_leader_per_term(case)] if traits.numbered else []),
        check_assumptions(case),
    ]


def experiment_checks(case: Case) -> list[Check]:
    """Return the checks that validate the experiment: proven faults, enough traffic, and all planned trials."""
    return [check_fault_landed(case), check_traffic(case), check_completed(case, case.plan.trials)]


def outage_distributions(case: Case) -> dict[str, list[float]]:
    """Return the RTO and the rejoin time of each trial that has one."""
    lengths = [outage.gap.length_ms for outage in case.outages if has_length(case, outage)]
    result = {"rto_ms": lengths, "rejoin_ms": case.rejoins_ms}
    return {name: values for name, values in result.items() if values}


def split_distributions(case: Case) -> dict[str, list[float]]:
    """Return the detection, election and serving phases of the outages caused by a leader failure."""
    parts = {
        "detect_ms": [outage.detect_ms for outage in case.outages],
        "elect_ms": [outage.elect_ms for outage in case.outages],
        "serve_ms": [outage.serve_ms for outage in case.outages],
    }
    known = {name: [value for value in values if value is not None] for name, values in parts.items()}
    return {name: values for name, values in known.items() if values}


def write_latencies_ms(case: Case) -> list[float]:
    """Return the latencies of the acknowledged writes that did not overlap a fault window."""
    windows = sorted(
        (t.fault.at_ns, t.caught_up.at_ns if t.caught_up else case.end_ns)
        for t in (*case.trials, *case.unfinished)
        if t.fault is not None
    )
    assert all(one[1] <= two[0] for one, two in pairwise(windows)), "fault windows overlap"

    def overlaps_fault(op: Op) -> bool:
        begun = bisect_right(windows, op.return_ns, key=itemgetter(0))
        return begun > 0 and op.invoke_ns <= windows[begun - 1][1]

    calm = (op for op in case.record.history if op.outcome is Outcome.OK and not overlaps_fault(op))
    return [(op.return_ns - op.invoke_ns) / 1e6 for op in calm]
