"""The IAM failover suite, and its self-test against a deliberately fragile service."""

from pathlib import Path
from typing import ClassVar

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import Case, check_integrity, check_rpo, experiment_checks
from plasmacloud.lab.engine.plan import ScenarioPlan, Traits
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.result import DegradedState, ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, Suite
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.iam.checks import (
    back_ms,
    check_back,
    check_let_in,
    check_logins,
    check_refused_clearly,
    check_revoked,
    check_rto,
    degraded_states,
    observed_revocations,
    taken_again_ms,
)
from plasmacloud.lab.targets.iam.deployment import MEMBERS, Site
from plasmacloud.lab.targets.iam.faults import FAULTS
from plasmacloud.lab.targets.iam.observations import load
from plasmacloud.lab.targets.iam.rig import IamRig
from plasmacloud.lab.targets.iam.steps import drive
from plasmacloud.lab.targets.iam.table import render_states
from plasmacloud.sandbox.network.namespaces import namespaces_problem
from plasmacloud.verify.checks import Check

STATES_TEXT = "states.md"
ADMINISTRATORS = 4
CHANGES_PER_S = 10
CHANGE_TIMEOUT_MS = 3000
MIN_CHANGES = 10
AWAY_S = 4.0
RECOVERY_S = 30.0
_UNTIMED_SLOWDOWN = 3
"""Each fault still lasts longer than the stretched interval between two logins."""


class IamFailover(Suite):
    """Fails each of IAM's dependencies in turn, under load."""

    name = "iam-failover"
    target = "iam"
    target_is = "two identity servers, and a service that accepts their tokens"
    must_hold = (
        "no valid token is rejected during any fault; a disabled user is rejected within a second; changes "
        "that no server can accept fail as not executed; everything recovers automatically"
    )
    default_trials = len(FAULTS)
    thresholds: ClassVar[dict[str, float]] = {
        "revoked_max_ms": 1000,
        "refused_max_ms": 5000,
        "rto_max_ms": 5000,
        "back_max_ms": 10_000,
    }
    asking = False
    """Whether to run `canary_service` instead of the real service."""

    def missing(self) -> str | None:
        return namespaces_problem()

    def plan(self, request: RunRequest) -> ScenarioPlan:
        problem = self.missing()
        if problem is not None:
            raise ConfigError(f"{self.name} cannot run here: network partitions are unavailable: {problem}")
        store = ChainFire()
        return self.new_plan(
            request,
            store.version(),
            Traits(
                term_lags=False,
                graceful_statuses=(0,),
                election_timeout_ms=store.traits().election_timeout_ms,
                numbered=False,
            ),
            nodes=MEMBERS,
            clients=ADMINISTRATORS,
            rate_per_s=CHANGES_PER_S,
            op_timeout_ms=CHANGE_TIMEOUT_MS,
            min_traffic=MIN_CHANGES,
            load_s=AWAY_S,
            recovery_deadline_s=RECOVERY_S,
            shortened=request.preset.shortened,
        )

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        slowdown = _UNTIMED_SLOWDOWN if plan.untimed else 1
        return IamRig(plan, recorder, Site(data, recorder.directory / LOGS, asking=self.asking, slowdown=slowdown))

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, IamRig)
        await drive(rig)

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = load(directory)
        return [
            check_let_in(evidence),
            check_revoked(case, evidence),
            check_logins(case, evidence),
            check_refused_clearly(case, evidence),
            check_rto(case, evidence),
            check_back(case, evidence),
            check_rpo(case),
            check_integrity(case),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        evidence = load(directory)
        return {
            "rto_ms": [took for _, took in taken_again_ms(case, evidence)],
            "revoked_ms": [took for _, took in observed_revocations(evidence) if took is not None],
            "back_ms": [took for state in evidence.states if (took := back_ms(case, evidence, state)) is not None],
        }

    def degraded(self, case: Case, directory: Path) -> list[DegradedState]:
        return degraded_states(case, load(directory))

    def reports(self, judgement: ScenarioResult) -> dict[str, bytes]:
        """Return a Markdown table of what worked during each fault."""
        return {STATES_TEXT: render_states(judgement.degraded).encode()}


class IamAskingService(IamFailover):
    """The lab's self-test: a service that checks every token with an identity server. Must FAIL."""

    name = "iam-asking-service"
    target = "iam-canary"
    target_is = "two identity servers, and a service that checks every token with them: must FAIL"
    must_hold = "must FAIL: the service checks every token with an identity server, and the lab must detect that"
    default_trials = 3
    asking = True
