"""watch-recovery: clients watch keys while nodes are killed, frozen and partitioned, and history is compacted.

Some watchers stay on their node until it fails, some switch nodes at random, and some reconnect only after their
revision has been compacted. All must receive every acknowledged transaction exactly once, in order and complete.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.lab.engine.checks import (
    Case,
    check_longest,
    data_checks,
    experiment_checks,
    outage_distributions,
    write_latencies_ms,
)
from plasmacloud.lab.engine.rig import START_DEADLINE_S, Leadership, Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.partition import CutOff
from plasmacloud.lab.faults.pause import Freeze
from plasmacloud.lab.faults.process import kill
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.lab.workloads.watched_range import WatchedRange
from plasmacloud.lab.workloads.watchers import WatcherMode, WatchReaders
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.events import WatcherStarted
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.watches import PREFIX, MessageKind, WatchResult, check_watches, longest_silence_ms

HABITS = (
    WatcherMode.STEADY,
    WatcherMode.STEADY,
    WatcherMode.STEADY,
    WatcherMode.RESTLESS,
    WatcherMode.RESTLESS,
    WatcherMode.SLEEPER,
)
"""The three steady watchers start on three different nodes."""
FAULT_SEQUENCE = (
    ("kill", True),
    ("freeze", True),
    ("cut-off", True),
    ("kill", False),
    ("cut-off", False),
    ("freeze", False),
)
"""The fault of each trial and whether it hits the leader. The sequence repeats."""
SILENT_MIN_S = 1.0
SILENT_ELECTION_TIMEOUTS = 3


class WatchRecovery(Scenario):
    """Watches a key range that is written in multi-key transactions, while faults are injected."""

    name = "watch-recovery"
    must_hold = (
        "watches while nodes are killed, frozen and partitioned, and history is compacted: every event once, in order "
        "and in whole revisions; a watcher that resumes too late gets a compaction error"
    )
    default_trials = 12
    watches = True
    rate_max_per_s = 200
    cuts = True
    thresholds: ClassVar[Mapping[str, float]] = {"news_max_ms": 5000, "transactions_min": 20}

    async def drive(self, rig: Rig) -> None:
        network = rig.cluster.network
        if network is not None:
            await network.start()
        else:
            rig.note("network partitions are unavailable here: nodes are frozen instead")
        await start_under_load(rig)
        watched = WatchedRange(rig)
        async with WatchReaders(rig, PREFIX, HABITS, lambda: watched.compacted) as readers:
            watched.start()
            try:
                rig.doing("waiting until all watches are established")
                await readers.all_watch(timeout=START_DEADLINE_S)
                for number in range(1, rig.plan.trials + 1):
                    await self._trial(rig, number, watched)
                rig.doing("waiting until a watcher resumes at a compacted revision")
                await readers.sleepers_came_late(timeout=START_DEADLINE_S)
                await watched.finish()
                rig.doing("waiting until every watcher has received all events")
                await readers.wait_until_caught_up(watched.newest_revision, timeout=rig.plan.recovery_deadline_s)
                await rig.finish(KEY_PREFIX)
            finally:
                await watched.abort()

    async def _trial(self, rig: Rig, number: int, watched: WatchedRange) -> None:
        leadership = await rig.begin_trial(number)
        fault = choose_fault(rig, number, leadership)
        fault_ns = await fault.inject(rig)
        await rig.require_writes(fault_ns)
        if fault.name != "kill":
            timeouts_s = SILENT_ELECTION_TIMEOUTS * rig.plan.traits.election_timeout_ms / 1e3
            gone_s = (time.monotonic_ns() - fault_ns) / 1e9
            await asyncio.sleep(max(SILENT_MIN_S, timeouts_s) - gone_s)
        await rig.finish_trial()
        async with watched.quiet:
            await rig.end_trial(fault)

    def judge(self, case: Case) -> list[Check]:
        found = judge_watches(case)
        return [
            check_every_event(found),
            check_event_gap(case),
            check_recovered(case, found),
            check_transactions(case),
            *data_checks(case),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        values = {
            "news_ms": [value for _, value in silences_ms(case)],
            "event_ms": event_latencies_ms(case),
            **outage_distributions(case),
            "write_ms": write_latencies_ms(case),
        }
        return {name: each for name, each in values.items() if each}


def choose_fault(rig: Rig, number: int, leadership: Leadership) -> Fault[Rig]:
    """Return the fault that `FAULT_SEQUENCE` specifies for this trial, on the leader or a random follower."""
    name, leader = FAULT_SEQUENCE[(number - 1) % len(FAULT_SEQUENCE)]
    node = leadership.node if leader else rig.rng.choice(rig.cluster.others(leadership.node))
    if name == "kill":
        return kill(node)
    return CutOff(node) if name == "cut-off" and rig.cluster.network is not None else Freeze(node)


def judge_watches(case: Case) -> WatchResult:
    """Compare the events that the watchers received with the transactions that were written."""
    finished = not case.cut_short and len(case.trials) >= case.plan.trials
    return check_watches(case.record.transactions, case.record.watches, finished=finished)


def check_every_event(found: WatchResult) -> Check:
    """Check that every watcher received every event once, in order and in whole revisions."""
    findings = [*map(str, found.findings), *found.behind]
    measured = f"{len(found.findings) + len(found.behind)} faults in {found.events} events to {found.watchers} watchers"
    check = Check.of("every-event-once", findings, measured, "none missing, repeated, torn or out of order")
    return check.needs(found.events, "no watcher received an event")


def silences_ms(case: Case) -> list[tuple[int, float]]:
    """Return, for each trial, the longest time that a watcher received nothing, ignoring deliberate sleepers."""
    awake = [e.watcher for e in case.record.events if isinstance(e, WatcherStarted) and not e.sleeps]
    found = []
    for trial in case.trials:
        if trial.fault is not None and awake:
            until_ns = trial.closed_ns or case.end_ns
            longest = longest_silence_ms(case.record.watches, trial.fault.at_ns, until_ns, awake)
            found.append((trial.number, max(longest.values())))
    return found


def check_event_gap(case: Case) -> Check:
    """Check the longest time without events, which covers the write outage and the watcher's reconnection."""
    return check_longest("without-news", silences_ms(case), [], case.plan.threshold("news_max_ms"))


def check_recovered(case: Case, found: WatchResult) -> Check:
    """Check that recovery was exercised: watches were resumed, at least one at a compacted revision."""
    findings = []
    if found.resumed < len(case.trials):
        findings.append(f"watches were resumed only {found.resumed} times")
    if not found.compacted:
        findings.append("no watcher resumed at a compacted revision")
    measured = f"{found.resumed} streams resumed, {found.compacted} of them at a compacted revision"
    return Check.of("resumed", findings, measured, f">= {len(case.trials)}, >= 1", Verdict.INCONCLUSIVE)


def check_transactions(case: Case) -> Check:
    """Check that enough transactions were written to the watched range in every trial."""
    least = int(case.plan.threshold("transactions_min"))
    counts = {trial.number: 0 for trial in case.trials}
    for txn in case.record.transactions:
        if txn.outcome is Outcome.OK and txn.trial in counts:
            counts[txn.trial] += 1
    short = [f"trial {number}: {count} transactions" for number, count in counts.items() if count < least]
    findings = short if counts else ["there was no trial"]
    measured = f"at least {min(counts.values(), default=0)} transactions in each trial"
    return Check.of("watched-traffic", findings, measured, f">= {least} transactions", Verdict.VOID)


def event_latencies_ms(case: Case) -> list[float]:
    """Return the latencies from sending a transaction to its watch event, outside the fault windows."""
    windows = [(t.fault.at_ns, t.caught_up.at_ns if t.caught_up else case.end_ns) for t in case.trials if t.fault]
    sent = {txn.revision: txn.invoke_ns for txn in case.record.transactions if txn.outcome is Outcome.OK}
    values = []
    for message in case.record.watches:
        if message.said is MessageKind.EVENTS and not any(begin <= message.at_ns <= end for begin, end in windows):
            revision = message.events[-1].revision
            if revision in sent and message.watcher == 0:
                values.append((message.at_ns - sent[revision]) / 1e6)
    return values
