"""The Patroni suite, which runs on ChainFire and, for comparison, on etcd."""

from pathlib import Path
from typing import ClassVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.lab.engine.checks import Case, check_integrity, check_order, check_replicas, experiment_checks
from plasmacloud.lab.engine.plan import ScenarioPlan, Traits
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, Suite
from plasmacloud.lab.targets.patroni.checks import check_one_primary, check_rows, outages_ms, time_checks
from plasmacloud.lab.targets.patroni.programs import find_patroni, patroni_problem
from plasmacloud.lab.targets.patroni.rig import STORE, PatroniRig
from plasmacloud.lab.targets.patroni.steps import CRASH, SWITCHOVER, drive
from plasmacloud.lab.targets.stores import STORES
from plasmacloud.postgres import find_usable
from plasmacloud.sandbox.network.machines import machines_problem
from plasmacloud.verify.checks import Check

NODES = 3
CLIENTS = 6
ROWS_PER_S = 100
TIMEOUT_MS = 1000
RECOVERY_S = 120.0


class PatroniSuite(Suite):
    """Tests switchovers and crashes of PostgreSQL under Patroni, with ChainFire as the DCS."""

    name = "patroni"
    target = "patroni"
    target_is = "three nodes with Patroni and PostgreSQL, on ChainFire and on etcd"
    must_hold = (
        "PostgreSQL under unmodified Patroni: after a switchover no row is lost, after a crash a replica takes over, "
        "even if the store loses its leader too, and there are never two primaries"
    )
    default_trials = 3
    thresholds: ClassVar[dict[str, float]] = {
        "rto_max_ms": 45_000,
        "switchover_max_ms": 15_000,
        "unreplicated_max_ms": 1000,
    }
    store = "chainfire"

    def missing(self) -> str | None:
        problem = patroni_problem() or STORES[self.store].missing() or machines_problem()
        if problem is None:
            try:
                find_usable()
            except PlasmaError as error:
                return f"{error}" + (f" ({error.hint})" if error.hint else "")
        return problem

    def plan(self, request: RunRequest) -> ScenarioPlan:
        self.refuse_if(self.missing())
        patroni = find_patroni()
        assert patroni is not None, "missing() has found Patroni"
        store = STORES[self.store]
        return self.new_plan(
            request,
            f"{patroni.version}, {find_usable()}, {store.version()}",
            Traits(term_lags=False, graceful_statuses=(0,), election_timeout_ms=store.traits().election_timeout_ms),
            nodes=NODES,
            clients=CLIENTS,
            rate_per_s=ROWS_PER_S,
            op_timeout_ms=TIMEOUT_MS,
            recovery_deadline_s=RECOVERY_S,
            shortened=request.preset.shortened,
            options={STORE: self.store},
        )

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        return PatroniRig(plan, data, recorder)

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, PatroniRig)
        await drive(rig)

    def judge(self, case: Case, directory: Path) -> list[Check]:
        return [
            *time_checks(case),
            check_rows(case),
            check_one_primary(case),
            check_integrity(case),
            check_replicas(case),
            check_order(case),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        return {
            "switchover_ms": [value for _, value in outages_ms(case, SWITCHOVER)],
            "rto_ms": [value for _, value in outages_ms(case, CRASH)],
            "rejoin_ms": case.rejoins_ms,
        }


class PatroniEtcdSuite(PatroniSuite):
    """The Patroni suite with etcd as the DCS."""

    name = "patroni-etcd"
    must_hold = "the guarantees of the patroni scenario, on etcd for comparison"
    store = "etcd"
