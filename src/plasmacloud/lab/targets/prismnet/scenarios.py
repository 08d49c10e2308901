"""The PrismNet suites. Each cycles through its faults, one per trial."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from signal import SIGKILL, SIGSTOP
from typing import ClassVar, Final

from plasmacloud import __version__
from plasmacloud.lab.engine.checks import Case, experiment_checks
from plasmacloud.lab.engine.metrics import OF_FAULT, metric_label
from plasmacloud.lab.engine.plan import ScenarioPlan, Traits
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, Suite, WriteCounts
from plasmacloud.lab.targets.prismnet.checks import check_flows, time_checks
from plasmacloud.lab.targets.prismnet.faults import (
    Cut,
    CutLink,
    HitProcess,
    LoseQuorum,
    NetworkFault,
    PowerCut,
    Role,
    SilenceUplink,
)
from plasmacloud.lab.targets.prismnet.machines import GUESTS, ovn_version, site_problem
from plasmacloud.lab.targets.prismnet.observations import measure
from plasmacloud.lab.targets.prismnet.probe import EVERY_S
from plasmacloud.lab.targets.prismnet.rig import STEADY, NetworkRig
from plasmacloud.lab.targets.prismnet.steps import drive
from plasmacloud.verify.checks import Check


class NetworkSuite(Suite):
    """A PrismNet suite. Its distributions are named ``MEASURE_ms`` overall and ``FAULT:_MEASURE_ms`` per fault."""

    target = "prismnet"
    target_is = "three hosts with OVN, on separate management, tunnel and external networks"
    thresholds: ClassVar[dict[str, float]] = {"interruption_max_ms": 300, "change_max_ms": 2000, "gateway_max_ms": 1000}
    flows = len(STEADY)

    def __init__(self, name: str, must_hold: str, faults: Sequence[NetworkFault] = ()) -> None:
        self.name = name
        self.must_hold = must_hold
        self.faults = faults
        self.default_trials = max(3, len(faults))

    def missing(self) -> str | None:
        return site_problem()

    def plan(self, request: RunRequest) -> ScenarioPlan:
        self.refuse_if(self.missing())
        return self.new_plan(
            request,
            f"plasmacloud {__version__}, {ovn_version()}",
            Traits(term_lags=False, graceful_statuses=(0,), election_timeout_ms=1200),
            nodes=len(GUESTS),
            clients=self.flows,
            rate_per_s=round(self.flows / EVERY_S),
            min_traffic=5 * self.flows,
            recovery_deadline_s=30.0,
            shortened=request.preset.shortened,
        )

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        rig = NetworkRig(plan, data, recorder)
        if any(fault.cuts_power for fault in self.faults):
            for machine in rig.cloud.plan.store_machines:
                rig.cloud.track_writes(machine.name, "store")
        return rig

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, NetworkRig)
        await drive(rig, self.faults)

    def judge(self, case: Case, directory: Path) -> list[Check]:
        measured = measure(case, directory)
        return [
            *time_checks(case, measured, self.thresholds),
            check_flows(case, measured),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        values = defaultdict(list)
        for each in measure(case, directory):
            values["rto_ms"].append(max(each.times_ms.get(name, 0.0) for name in ("interruption", "gateway", "uplink")))
            for name, value in each.times_ms.items():
                values[f"{name}_ms"].append(value)
                values[f"{each.fault}{OF_FAULT}{name}_ms"].append(value)
        return dict(values)

    def headline(self, judgement: ScenarioResult) -> str:
        metrics = [threshold.replace("_max_", "_") for threshold in self.thresholds]
        worst = [
            f"{metric_label(it)} {max(times):.0f} ms" for it in metrics if (times := judgement.distributions.get(it))
        ]
        return f"{self.name}, at worst: {', '.join(worst)}" if worst else ""

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        """Return zero counts, because packets are not durable writes."""
        return WriteCounts(0, 0, 0, 0, 0)


class LinkSuite(NetworkSuite):
    """A suite with a longer limit for changes: with one link cut, a stable leader may take several elections."""

    thresholds: ClassVar[dict[str, float]] = {"interruption_max_ms": 300, "change_max_ms": 15_000}


class GatewaySuite(NetworkSuite):
    """A suite that also limits how long a silent uplink interrupts the traffic."""

    thresholds: ClassVar[dict[str, float]] = NetworkSuite.thresholds | {"uplink_max_ms": 5000}


def _kill_and_freeze(**pieces: Role) -> list[NetworkFault]:
    return [HitProcess(piece, role, how) for how in (SIGKILL, SIGSTOP) for piece, role in pieces.items()]


NETWORK_SUITES: Final = (
    NetworkSuite(
        "prismnet-ovn-leader",
        "an OVN database leader is killed, frozen or loses its host: traffic continues, new rules apply within 2 s",
        [*_kill_and_freeze(nb="nb", sb="sb"), PowerCut("nb"), PowerCut("sb")],
    ),
    NetworkSuite(
        "prismnet-partition",
        "a host's management or data link is cut, also one-way: other hosts keep forwarding and apply new rules",
        [
            *(Cut("management", "both", "sb"), Cut("data", "both", "gateway")),
            *(Cut("management", "out", "nb"), Cut("data", "out", "gateway")),
            *(Cut("management", "in", "sb"), Cut("data", "in", "gateway")),
        ],
    ),
    LinkSuite(
        "prismnet-link",
        "a leader loses half of its links: traffic continues, and all hosts apply new rules",
        [CutLink("nb"), CutLink("sb")],
    ),
    GatewaySuite(
        "prismnet-gateway",
        "a router's gateway host is lost, or its uplink falls silent: another host takes over within 1 s, or 5 s",
        [PowerCut("gateway"), SilenceUplink()],
    ),
    NetworkSuite(
        "prismnet-processes",
        "each remaining daemon is killed and frozen: other hosts' traffic continues, new rules apply within 2 s",
        _kill_and_freeze(northd="sb", controller="gateway", vswitchd="gateway", conf="gateway", supervisor="nb"),
    ),
    NetworkSuite(
        "prismnet-store-lost",
        "the store has no quorum: traffic continues, and changes apply once quorum returns",
        [LoseQuorum()],
    ),
)
