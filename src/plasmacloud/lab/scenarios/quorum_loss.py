"""quorum-loss: a majority of the nodes is down. Nothing may be acknowledged, and no client may be left hanging.

Clients keep writing to all nodes, and probes send linearizable reads. Once a survivor has had time to notice the loss
of quorum, it must reject requests promptly. When the majority returns, service must resume automatically.

The majority stays down for four election timeouts, and at least 2 s. The check `clean-failure` requires that every
request ends by its deadline, and that the survivors reject 95 % of the requests after two election timeouts. A write
counts only if it is reported as not executed. The check is INCONCLUSIVE if the lab itself was late.
"""

import asyncio
import signal
import time
from collections.abc import Mapping
from typing import ClassVar

import msgspec

from plasmacloud.lab.engine.checks import (
    Case,
    check_longest,
    check_rejoin,
    check_stale_reads,
    data_checks,
    experiment_checks,
    write_latencies_ms,
)
from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.engine.trials import Trial
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.process import EndProcess
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.lab.workloads.read_probes import ReadProbes
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.history import Op, Outcome
from plasmacloud.verify.reads import ReadOp

DOWN_MIN_S = 2.0
DOWN_ELECTION_TIMEOUTS = 4
NOTICE_ELECTION_TIMEOUTS = 2
"""The time that a survivor may take to notice the loss of quorum. After that it must respond promptly."""
READ_DEADLINE_S = 1.0
READERS = 6
READ_PAUSE_S = 0.05
OVERRUN_MAX_MS = 250.0
UNCLEAR_SHARE_MAX = 0.05


class QuorumLoss(Scenario):
    """Sends SIGKILL to a majority at the same instant, and restarts it after a while."""

    name = "quorum-loss"
    must_hold = "a majority is down: requests are refused promptly until it returns, and nothing is lost"
    default_trials = 10
    thresholds: ClassVar[Mapping[str, float]] = {"resume_max_ms": 15_000, "rejoin_max_ms": 30_000}

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        timeout_s = rig.plan.traits.election_timeout_ms / 1e3
        for number in range(1, rig.plan.trials + 1):
            leadership = await rig.begin_trial(number)
            fault = EndProcess("kill-majority", signal.SIGKILL, draw_majority(rig, leadership, number))
            async with ReadProbes(
                rig, rig.cluster.names, READERS, timeout_s=READ_DEADLINE_S, pause_s=READ_PAUSE_S
            ) as probes:
                probes.start()
                await fault.inject(rig)
                rig.doing("no quorum: nothing may be acknowledged")
                await asyncio.sleep(max(DOWN_MIN_S, DOWN_ELECTION_TIMEOUTS * timeout_s))
                back_ns = time.monotonic_ns()
                await fault.undo(rig)
                await rig.require_writes(back_ns)
                await rig.finish_trial()
            await rig.end_trial(fault)
        await rig.finish(KEY_PREFIX)

    def judge(self, case: Case) -> list[Check]:
        return [
            check_nothing_acknowledged(case),
            check_clean_failure(case),
            check_resumption(case),
            check_stale_reads(case),
            *data_checks(case),
            check_rejoin(case),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        values = {
            "resume_ms": [value for _, value in resumption_ms(case)],
            "refusal_ms": [took for alone in no_quorum_periods(case) for took in alone.refusals_ms(case)],
            "rejoin_ms": case.rejoins_ms,
            "write_ms": write_latencies_ms(case),
        }
        return {name: each for name, each in values.items() if each}


def draw_majority(rig: Rig, leadership: Leadership, number: int) -> list[str]:
    """Pick a minimal majority that includes the leader in odd trials and, if possible, excludes it in even ones."""
    followers = rig.cluster.others(leadership.node)
    rig.rng.shuffle(followers)
    size = len(rig.cluster.names) // 2 + 1
    return [leadership.node, *followers[: size - 1]] if number % 2 else followers[:size]


class NoQuorumPeriod(msgspec.Struct, frozen=True):
    """The period of one trial without quorum, from the proven death of a majority to the first restart.

    ``noticed_ns`` is the time by which the survivors should have noticed.
    """

    trial: Trial
    begin_ns: int
    noticed_ns: int
    end_ns: int

    def attempts(self, case: Case) -> list[Op | ReadOp]:
        """Return all operations sent during this period."""
        every: list[Op | ReadOp] = [*case.record.history, *case.record.reads]
        return [each for each in every if self.begin_ns < each.invoke_ns < self.end_ns]

    def to_survivors(self, case: Case) -> list[Op | ReadOp]:
        """Return the operations sent to survivors after ``noticed_ns`` that finished within this period."""
        assert self.trial.fault is not None
        return [
            each
            for each in self.attempts(case)
            if each.node not in self.trial.fault.nodes
            and self.noticed_ns < each.invoke_ns
            and each.return_ns < self.end_ns
        ]

    def refusals_ms(self, case: Case) -> list[float]:
        """Return how long the survivors took to reject each operation."""
        return [(each.return_ns - each.invoke_ns) / 1e6 for each in self.to_survivors(case) if refused(each)]


def no_quorum_periods(case: Case) -> list[NoQuorumPeriod]:
    """Return the period without quorum of each trial that had one."""
    notice_ns = int(NOTICE_ELECTION_TIMEOUTS * case.plan.traits.election_timeout_ms * 1e6)
    return [
        NoQuorumPeriod(trial, trial.proof.at_ns, trial.proof.at_ns + notice_ns, trial.restarts[0].at_ns)
        for trial in case.trials
        if trial.proof is not None and trial.proof.landed and trial.restarts
    ]


def resumption_ms(case: Case) -> list[tuple[int, float]]:
    """Return, for each trial, the time from the last restart to the first write acknowledged after any restart."""
    values = []
    for trial in case.trials:
        if not trial.restarts:
            continue
        first = next((ns for ns in case.ack_ns if ns >= trial.restarts[0].at_ns), None)
        if first is not None:
            values.append((trial.number, max(0.0, (first - trial.restarts[-1].at_ns) / 1e6)))
    return values


def check_nothing_acknowledged(case: Case) -> Check:
    """Check that no write or linearizable read was acknowledged while there was no quorum."""
    threshold = "0 acknowledged without a quorum"
    findings: list[str] = []
    writes = reads = 0
    for alone in no_quorum_periods(case):
        for each in alone.attempts(case):
            writes, reads = (writes + 1, reads) if isinstance(each, Op) else (writes, reads + 1)
            if each.outcome is Outcome.OK and each.return_ns < alone.end_ns:
                what = "write of" if isinstance(each, Op) else "read of"
                findings.append(f"trial {each.trial}: {what} {each.key} was acknowledged by {each.node}")
    measured = f"{len(findings)} of {writes} writes and {reads} reads"
    check = Check.of("none-acknowledged", findings, measured, threshold)
    return check.needs(writes and reads, "no write, or no read, was attempted without a quorum")


def refused(each: Op | ReadOp) -> bool:
    """Return whether the client got a clear result: a write was not executed, or a read got a response."""
    return each.outcome is Outcome.FAIL if isinstance(each, Op) else each.answered


def check_clean_failure(case: Case) -> Check:
    """Check that all operations finished by their deadline, and that survivors rejected them instead of timing out."""
    stall_ms = case.longest_stall_ms()
    deadlines_ms = {Op: float(case.plan.op_timeout_ms), ReadOp: READ_DEADLINE_S * 1e3}
    late: list[str] = []
    asked = 0
    unclear: list[str] = []
    for alone in no_quorum_periods(case):
        for each in alone.attempts(case):
            took_ms = (each.return_ns - each.invoke_ns) / 1e6
            if took_ms > deadlines_ms[type(each)] + OVERRUN_MAX_MS + stall_ms:
                late.append(f"trial {each.trial}: {each.key} to {each.node} ended after {took_ms:.0f} ms")
        for each in alone.to_survivors(case):
            asked += 1
            if not refused(each):
                unclear.append(f"trial {each.trial}: {each.key} to {each.node}: {each.error}")
    findings, bad = list(late), Verdict.FAIL
    if len(unclear) > UNCLEAR_SHARE_MAX * asked:
        # If the lab itself stalled, late responses cannot be blamed on the target.
        slow_lab = stall_ms > case.plan.op_timeout_ms / 2
        bad = Verdict.INCONCLUSIVE if slow_lab and not late else Verdict.FAIL
        findings += [f"the lab's own event loop stalled for up to {stall_ms:.0f} ms"] if slow_lab else []
        findings += unclear
    measured = f"{asked - len(unclear)} of {asked} refused by survivors"
    check = Check.of("clean-failure", findings, measured, f"in time; >= {1 - UNCLEAR_SHARE_MAX:.0%} refused", bad)
    return check.needs(asked, "no request was sent to a survivor")


def check_resumption(case: Case) -> Check:
    """Check that writes resumed automatically within ``resume_max_ms`` of the restart."""
    values = resumption_ms(case)
    stuck = [t.number for t in case.trials if t.resumed is not None and not t.resumed.ok]
    return check_longest("resumption", values, stuck, case.plan.threshold("resume_max_ms"))
