"""The Kubernetes suite, on ChainFire and on etcd."""

from pathlib import Path
from typing import ClassVar

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import (
    Case,
    check_integrity,
    check_order,
    check_rejoin,
    check_rpo,
    check_rto,
    experiment_checks,
    outage_distributions,
)
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, Suite
from plasmacloud.lab.targets.kubernetes import checks
from plasmacloud.lab.targets.kubernetes.observations import load
from plasmacloud.lab.targets.kubernetes.program import INSTALL_HINT, find_api_server, version_of
from plasmacloud.lab.targets.kubernetes.rig import KubernetesRig
from plasmacloud.lab.targets.stores import STORES
from plasmacloud.verify.checks import Check


class KubernetesSuite(Suite):
    """Kills the leader of the store under a Kubernetes API server."""

    name = "kubernetes"
    target = "kubernetes"
    target_is = "kube-apiserver on three members of ChainFire, and of etcd"
    must_hold = (
        "an unmodified kube-apiserver loses no object when the store's leader is killed, and its watches, consistent "
        "lists, streaming lists and compactions keep working"
    )
    default_trials = 5
    thresholds: ClassVar[dict[str, float]] = {"rto_max_ms": 10_000, "rejoin_max_ms": 30_000}
    store = "chainfire"

    def missing(self) -> str | None:
        return STORES[self.store].missing() if find_api_server() else f"kube-apiserver was not found: {INSTALL_HINT}"

    def _program(self) -> Path:
        program = find_api_server()
        if program is None or self.missing():
            raise ConfigError(f"{self.name} cannot run here: {self.missing()}")
        return program

    def plan(self, request: RunRequest) -> ScenarioPlan:
        store = STORES[self.store]
        return self.new_plan(
            request,
            f"{version_of(self._program())} on {store.version()}",
            store.traits(),
            nodes=3,
            clients=8,
            rate_per_s=40,
            op_timeout_ms=3000,
            min_traffic=30,
            recovery_deadline_s=60.0,
            shortened=request.preset.shortened,
        )

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        return KubernetesRig(plan, recorder, data, STORES[self.store], self._program())

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, KubernetesRig)
        await rig.drive()

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = load(directory)
        return [
            check_rpo(case),
            check_integrity(case),
            check_order(case),
            checks.check_watch(case.record.history, evidence, finished=bool(case.record.readings)),
            checks.check_lists(evidence),
            checks.check_cache(evidence),
            checks.check_streaming_lists(evidence),
            checks.check_compaction(evidence),
            check_rto(case),
            check_rejoin(case),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        return outage_distributions(case)


class KubernetesEtcdSuite(KubernetesSuite):
    """The Kubernetes suite with etcd as the store."""

    name = "kubernetes-etcd"
    must_hold = "the guarantees of the kubernetes scenario, on etcd for comparison"
    store = "etcd"
