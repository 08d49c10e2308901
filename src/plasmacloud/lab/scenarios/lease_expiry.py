"""lease-expiry: leases expire while the leader is killed, or frozen for longer than their TTL.

Some holders stop renewing before, during or after the fault, while others keep renewing. No key may be deleted before
its lease can have expired, although a frozen leader resumes with a clock by which all leases have. The keys of an
expired lease must be deleted together and promptly.
"""

import asyncio
import contextlib
import time
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.base.waiting import Polling
from plasmacloud.lab.engine.checks import (
    Case,
    check_longest,
    data_checks,
    experiment_checks,
    outage_distributions,
    write_latencies_ms,
)
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.pause import Freeze
from plasmacloud.lab.faults.process import kill
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.lab.workloads.lease_holders import LeaseHolders
from plasmacloud.lab.workloads.watchers import WatcherMode, WatchReaders
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.leases import PREFIX, LeaseFault, LeaseResult, Step, check_leases, check_lock

TTLS_S = (2, 3)
"""etcd's minimum TTL is one and a half election timeouts."""
KEPT = 6
MORTAL = 16
"""The number of leases that are left to expire in each trial."""
STOP_WITHIN_S = 3.0
"""The holders of a trial stop renewing at times spread over this interval, which includes the fault."""
FROZEN_S = max(TTLS_S) + 1.0
_LOOK_S = 0.1


class LeaseExpiry(Scenario):
    """Lets leases expire while the leader is alternately killed and frozen."""

    name = "lease-expiry"
    must_hold = (
        "leases expire while the leader is killed, or frozen for longer than their TTL: no key is deleted early, and "
        "the keys of an expired lease are deleted together and promptly"
    )
    default_trials = 6
    watches = True
    rate_max_per_s = 200
    thresholds: ClassVar[Mapping[str, float]] = {"late_max_ms": 3000, "leases_min": 10}

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        async with (
            WatchReaders(rig, PREFIX, (WatcherMode.STEADY, WatcherMode.STEADY)) as readers,
            LeaseHolders(rig) as holders,
        ):
            rig.doing("granting long-lived leases")
            for number in range(KEPT):
                holders.start(TTLS_S[number % len(TTLS_S)], float("inf"))
            for number in range(1, rig.plan.trials + 1):
                await self._trial(rig, number, holders, readers)
            rig.doing("waiting until every lease has expired")
            await holders.stop_all()
            await self._all_gone(rig, readers)
            await rig.finish(KEY_PREFIX)

    async def _trial(self, rig: Rig, number: int, holders: LeaseHolders, readers: WatchReaders) -> None:
        leadership = await rig.begin_trial(number)
        wanted = holders.holding + MORTAL
        for each in range(MORTAL):
            holders.start(rig.rng.choice(TTLS_S), STOP_WITHIN_S * each / MORTAL)
        await rig.workload.wait(lambda: holders.holding >= wanted, timeout=rig.plan.recovery_deadline_s)
        await asyncio.sleep(rig.rng.uniform(0.0, STOP_WITHIN_S / 2))
        fault: Fault[Rig] = kill(leadership.node) if number % 2 else Freeze(leadership.node)
        fault_ns = await fault.inject(rig)
        await rig.require_writes(fault_ns)
        await rig.finish_trial()
        if isinstance(fault, Freeze):
            rig.doing("waiting until the leader has been frozen for longer than any TTL")
            await asyncio.sleep(FROZEN_S - (time.monotonic_ns() - fault_ns) / 1e9)
        await rig.end_trial(fault)

    async def _all_gone(self, rig: Rig, readers: WatchReaders) -> None:
        """Wait until the prefix is empty and the watchers have seen that. The checks report late deletions."""
        within_s = rig.plan.recovery_deadline_s
        api = rig.node_api((await rig.stable()).node)
        try:
            async for _ in Polling(within_s, _LOOK_S):
                with contextlib.suppress(AttemptFailed):  # A read fails during an election.
                    revision, _value = await api.read(PREFIX, timeout=within_s)
                    if not await api.read_prefix(PREFIX, revision, timeout=within_s):
                        break
            revision = await api.put(f"{PREFIX}end", "", timeout=within_s)
        finally:
            await api.close()
        await readers.wait_until_caught_up(revision, timeout=within_s)

    def judge(self, case: Case) -> list[Check]:
        found = judge_leases(case)
        return [
            check_not_early(found),
            check_together(found),
            check_late(case, found),
            check_one_holder(case),
            *data_checks(case),
            check_enough(case, found),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        calls = case.record.leases
        renewals = [c for c in calls if c.step is Step.RENEW and c.outcome is Outcome.OK]
        found = judge_leases(case)
        values = {
            "overtime_ms": [value for _, value in found.overtime_ms],
            "late_ms": [value for _, value in found.late_ms],
            "renewal_ms": [(call.return_ns - call.invoke_ns) / 1e6 for call in renewals],
            **outage_distributions(case),
            "write_ms": write_latencies_ms(case),
        }
        return {name: each for name, each in values.items() if each}


def judge_leases(case: Case) -> LeaseResult:
    """Compare the calls of the lease holders with the events that the watchers received."""
    finished = not case.cut_short and len(case.trials) >= case.plan.trials
    takeovers = [trial.resumed.at_ns for trial in case.trials if trial.resumed is not None]
    return check_leases(case.record.leases, case.record.watches, takeovers, finished=finished)


def _check_fault(name: str, found: LeaseResult, fault: LeaseFault, measured: str, threshold: str) -> Check:
    check = Check.of(name, map(str, found.of_kind(fault)), measured, threshold)
    return check.needs(found.ended, "no lease expiry was observed")


def check_not_early(found: LeaseResult) -> Check:
    """Check that no key was deleted, and no lease reported as expired, while the lease was certainly valid."""
    measured = f"{len(found.of_kind(LeaseFault.EARLY))} of {found.held} leases ended early; {found.renewed} renewals"
    return _check_fault("never-early", found, LeaseFault.EARLY, measured, "0 early")


def check_together(found: LeaseResult) -> Check:
    """Check that the keys of each lease were deleted in one revision."""
    measured = f"{len(found.of_kind(LeaseFault.APART))} of {found.ended} leases lost their keys one by one"
    return _check_fault("keys-together", found, LeaseFault.APART, measured, "one revision for each lease")


def check_one_holder(case: Case) -> Check:
    """Check that the lock changed hands, and was never acquired while the previous holder certainly held it."""
    taken, wrong = check_lock(case.record.leases)
    check = Check.of("one-holder", wrong, f"the lock was taken {taken} times", "one holder at a time")
    return check.needs(taken >= 2, "the lock never changed hands")


def check_late(case: Case, found: LeaseResult) -> Check:
    """Check that the keys of every expired lease were deleted within ``late_max_ms`` of its latest valid time."""
    never = [finding.trial for finding in found.of_kind(LeaseFault.NEVER)]
    return check_longest("late", found.late_ms, never, case.plan.threshold("late_max_ms"))


def check_enough(case: Case, found: LeaseResult) -> Check:
    """Check that enough leases expired in every trial."""
    least = int(case.plan.threshold("leases_min"))
    counts = {trial.number: 0 for trial in case.trials}
    for trial, _ in found.late_ms:
        if trial in counts:
            counts[trial] += 1
    short = [f"trial {number}: {count} leases ended" for number, count in counts.items() if count < least]
    measured = f"at least {min(counts.values(), default=0)} leases ended in each trial"
    return Check.of("leases", short if counts else ["there was no trial"], measured, f">= {least} leases", Verdict.VOID)
