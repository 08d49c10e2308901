"""rolling-restart: the nodes are cleanly restarted one at a time under load, as for an upgrade.

The clients behave like well-written applications: they retry a failed write on the next node in an idempotent form (put
if absent), for as long as the plan allows. No write may therefore fail or be applied twice, and the remaining
measurement is the longest gap between acknowledgements.
"""

from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.process import terminate
from plasmacloud.lab.scenarios.failover import FailoverScenario
from plasmacloud.lab.scenarios.leader_term import check_clean_exit
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.history import Outcome

RETRY_FOR_S = 5.0


class RollingRestart(FailoverScenario):
    """Sends SIGTERM to each node in turn, in a new random order for each round."""

    name = "rolling-restart"
    must_hold = (
        "nodes restarted one at a time under load: every write succeeds, with safe retries if needed; no long outage"
    )
    default_trials = 9
    thresholds: ClassVar[Mapping[str, float]] = {"rto_max_ms": 1000, "rejoin_max_ms": 30_000}

    def __init__(self) -> None:
        self._round: list[str] = []

    async def drive(self, rig: Rig) -> None:
        rig.workload.retry_for_s = max(RETRY_FOR_S, rig.plan.threshold("rto_max_ms") / 1000)
        self._round = []
        await super().drive(rig)

    def fault(self, rig: Rig, leadership: Leadership) -> Fault[Rig]:
        if not self._round:
            self._round = rig.cluster.others()
            rig.rng.shuffle(self._round)
        return terminate(self._round.pop())

    def own_checks(self, case: Case) -> list[Check]:
        return [check_no_failed_write(case), check_rounds(case), check_clean_exit(case)]


def check_no_failed_write(case: Case) -> Check:
    """Check that every write was eventually acknowledged."""
    failed = [op for op in case.record.history if op.outcome is not Outcome.OK]
    retried = sum(op.attempts > 1 for op in case.record.history)
    findings = [
        f"trial {op.trial}: {op.key} to {op.node} failed after {op.attempts} attempts: {op.error}" for op in failed
    ]
    measured = f"{len(failed)} of {case.outcomes.total} failed; {retried} needed another attempt"
    check = Check.of("no-failed-write", findings, measured, "0 failed, retried safely")
    return check.needs(case.record.history, "nothing was written")


def check_rounds(case: Case) -> Check:
    """Check that every node was restarted, including the leader if there is one."""
    hit = {node for trial in case.trials if trial.fault for node in trial.fault.nodes}
    leaders = sum(trial.leader in trial.fault.nodes for trial in case.trials if trial.fault)
    unnamed = not any(trial.leader for trial in case.trials)
    rounds = case.plan.trials >= case.plan.nodes
    findings = [f"only {len(hit)} of {case.plan.nodes} nodes were restarted"] if len(hit) < case.plan.nodes else []
    findings += [] if leaders or unnamed else ["the leader was never restarted"]
    problems = findings if rounds or not hit else []
    measured = f"{len(hit)} nodes restarted" + ("" if unnamed else f", {leaders} times the leader")
    threshold = f"all {case.plan.nodes}" + ("" if unnamed else ", the leader too")
    return Check.of("everyone-restarted", problems, measured, threshold, Verdict.INCONCLUSIVE)
