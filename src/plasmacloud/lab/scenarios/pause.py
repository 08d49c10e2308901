"""pause: the leader is frozen past its election timeout, is replaced, and resumes believing that it still leads.

The other nodes get no signal: connections stay open but silent. A new leader must serve in the meantime. Around the
time the old leader resumes, probes read from it. Each read is sent after the new leader has acknowledged writes that
the old one cannot know, so a response from local state would be detected as stale.

The freeze lasts three election timeouts, and the outage may last two. The result is INCONCLUSIVE unless reads were
waiting when the old leader resumed, and /proc showed all its threads stopped for longer than the election timeout.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.base.process_info import all_stopped
from plasmacloud.lab.engine.checks import (
    Case,
    check_longest,
    check_stale_reads,
    data_checks,
    experiment_checks,
    outage_distributions,
    split_distributions,
    write_latencies_ms,
)
from plasmacloud.lab.engine.rig import AFTERMATH_OPS, Rig
from plasmacloud.lab.engine.trials import Trial
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.pause import Freeze
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.lab.workloads.read_probes import ReadProbes
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.reads import ReadOp

FROZEN_MIN_S = 1.0
FROZEN_ELECTION_TIMEOUTS = 3
PROBES = 12
PROBE_LEAD_S = 0.3
"""The first reads are spread over this interval before the leader resumes."""
PROBE_AFTER_S = 0.5
PROBE_TIMEOUT_S = 1.5
PROBE_PAUSE_S = 0.004


class Pause(Scenario):
    """Sends SIGSTOP to the leader, and SIGCONT after it has been replaced."""

    name = "pause"
    must_hold = "SIGSTOP of the leader: a new one serves; after SIGCONT the old one reads nothing stale and steps down"
    default_trials = 20
    thresholds: ClassVar[Mapping[str, float]] = {"rto_max_election_timeouts": 2, "step_down_max_ms": 1000}

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        for number in range(1, rig.plan.trials + 1):
            leadership = await rig.begin_trial(number)
            await self._trial(rig, Freeze(leadership.node))
        await rig.finish(KEY_PREFIX)

    async def _trial(self, rig: Rig, fault: Freeze) -> None:
        frozen_s = max(FROZEN_MIN_S, FROZEN_ELECTION_TIMEOUTS * rig.plan.traits.election_timeout_ms / 1e3)
        timeout_s = rig.plan.allowing_stalls(PROBE_TIMEOUT_S)
        async with ReadProbes(rig, [fault.node], PROBES, timeout_s=timeout_s, pause_s=PROBE_PAUSE_S) as probes:
            fault_ns = await fault.inject(rig)
            await rig.require_writes(fault_ns, "while the leader was frozen")
            await rig.traffic(AFTERMATH_OPS)
            frozen_for = (time.monotonic_ns() - fault_ns) / 1e9
            await asyncio.sleep(max(0.0, frozen_s - PROBE_LEAD_S - frozen_for))
            rig.doing("reading from the old leader as it wakes up")
            probes.start(spread_s=PROBE_LEAD_S)
            await asyncio.sleep(PROBE_LEAD_S)
            thawed_ns = time.monotonic_ns()
            await fault.undo(rig)
            await asyncio.sleep(PROBE_AFTER_S)

            def has_reacted() -> bool:
                status = rig.watcher.latest.get(fault.node)
                return probes.answered_ns > thawed_ns and status is not None and not status.claims_leadership

            await rig.workload.wait(has_reacted, timeout=rig.plan.allowing_stalls(0.0))
        await rig.finish_trial()
        await rig.end_trial(fault)

    def judge(self, case: Case) -> list[Check]:
        return [
            check_replaced_in_time(case),
            check_stale_reads(case),
            check_old_leader_was_asked(case),
            check_stepped_down(case),
            *data_checks(case),
            check_frozen_long_enough(case),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        stepped = [value for value in (step_down_ms(case, trial) for trial in case.trials) if value is not None]
        values = {
            **outage_distributions(case),
            **split_distributions(case),
            "step_down_ms": stepped,
            "write_ms": write_latencies_ms(case),
        }
        return {name: each for name, each in values.items() if each}


def check_replaced_in_time(case: Case) -> Check:
    """Check the outage against a multiple of the election timeout."""
    factor = case.plan.threshold("rto_max_election_timeouts")
    limit_ms = factor * case.plan.traits.election_timeout_ms
    values = [(outage.trial, outage.gap.length_ms) for outage in case.outages]
    check = check_longest("rto", values, [o.trial for o in case.outages if o.gap.open], limit_ms)
    return Check(
        check.name, check.verdict, check.measured, f"{check.threshold} ({factor:g} x election timeout)", check.findings
    )


def exposed_reads(case: Case, trial: Trial) -> list[ReadOp]:
    """Return the reads that were sent after the new leader had served, and answered by the resumed old leader."""
    thawed, resumed = trial.thawed, trial.resumed
    if thawed is None or resumed is None:
        return []
    return [
        read
        for read in case.record.reads
        if read.trial == trial.number
        and read.node == thawed.node
        and read.answered
        and resumed.at_ns < read.invoke_ns < thawed.at_ns <= read.return_ns
    ]


def check_old_leader_was_asked(case: Case) -> Check:
    """Check that in every trial the old leader answered reads that were waiting when it resumed."""
    trials = [trial for trial in case.trials if trial.thawed is not None]
    counts = {trial.number: len(exposed_reads(case, trial)) for trial in trials}
    findings = [
        f"trial {number}: no read was waiting when the old leader woke up" for number, n in counts.items() if not n
    ]
    measured = f"{sum(counts.values())} reads were pending, at least {min(counts.values(), default=0)} per trial"
    check = Check.of("old-leader-asked", findings, measured, ">= 1 per trial", Verdict.INCONCLUSIVE)
    return check.needs(trials, "no frozen leader was woken up")


def step_down_ms(case: Case, trial: Trial) -> float | None:
    """Return the time from resuming until the old leader first stopped reporting itself as leader."""
    thawed = trial.thawed
    if thawed is None:
        return None
    until = trial.closed_ns or case.end_ns
    for sample in case.record.statuses:
        mine = sample.answered and sample.node == thawed.node and thawed.at_ns <= sample.at_ns <= until
        if mine and sample.leader != trial.leader_member:
            return (sample.at_ns - thawed.at_ns) / 1e6
    return None


def check_stepped_down(case: Case) -> Check:
    """Check that the old leader stepped down within ``step_down_max_ms`` of resuming."""
    values, never = [], []
    for trial in case.trials:
        if trial.thawed is None or trial.closed_ns is None:
            continue
        value = step_down_ms(case, trial)
        if value is None:
            never.append(trial.number)
        else:
            values.append((trial.number, value))
    return check_longest("stepped-down", values, never, case.plan.threshold("step_down_max_ms"))


def check_frozen_long_enough(case: Case) -> Check:
    """Check that every thread was stopped for longer than the election timeout, and ran again after SIGCONT."""
    limit_ms = case.plan.traits.election_timeout_ms
    frozen = [trial for trial in case.trials if trial.fault is not None]
    findings = []
    for trial in frozen:
        thawed = trial.thawed
        if thawed is None:
            findings.append(f"trial {trial.number}: not woken up")
        elif not all_stopped(thawed.states_before):
            findings.append(f"trial {trial.number}: threads were in states {thawed.states_before} before SIGCONT")
        elif "T" in thawed.states_after or not thawed.states_after:
            findings.append(f"trial {trial.number}: threads were in states {thawed.states_after} after SIGCONT")
        elif thawed.frozen_ms <= limit_ms:
            findings.append(f"trial {trial.number}: frozen for {thawed.frozen_ms:.0f} ms only")
    problems = findings if frozen else ["no leader was frozen"]
    least = min((trial.thawed.frozen_ms for trial in frozen if trial.thawed), default=0.0)
    return Check.of(
        "frozen", problems, f"for at least {least:.0f} ms, every thread", f"> {limit_ms} ms", Verdict.INCONCLUSIVE
    )
