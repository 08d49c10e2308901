"""The suites for events that affect a whole cluster: shutdown, disaster recovery and upgrade."""

from collections.abc import Coroutine, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from plasmacloud import __version__
from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.checks import Case, check_completed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, Suite, WriteCounts
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.cluster.link_steps import drive_links
from plasmacloud.lab.targets.cluster.operator_rig import MEASUREMENTS, Measurements
from plasmacloud.lab.targets.cluster.overload_steps import STARVED_S, drive_overload
from plasmacloud.lab.targets.cluster.recovery_steps import drive_recovery
from plasmacloud.lab.targets.cluster.releases import why_no_package
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig
from plasmacloud.lab.targets.cluster.scale_steps import drive_scale
from plasmacloud.lab.targets.cluster.shutdown_steps import drive_shutdown
from plasmacloud.lab.targets.cluster.upgrade.steps import drive_plain_upgrade, drive_upgrade
from plasmacloud.lab.targets.cluster.upgrade.stored_data import SECOND_SITE
from plasmacloud.lab.targets.cluster.ups_orders import UPS_ORDERS
from plasmacloud.lab.targets.cluster.ups_steps import ORDERS, drive_ups
from plasmacloud.lab.targets.cluster.why_slow_steps import FAULTS, ONLY, RECOVERED, drive_why_slow
from plasmacloud.lab.targets.previous_release import RELEASE, why_missing
from plasmacloud.lab.targets.vmc.scenarios import find_qemu
from plasmacloud.sandbox.disks.throttled import ThrottledDrives, throttle_problem
from plasmacloud.sandbox.network.machines import machines_problem
from plasmacloud.verify.checks import Check
from plasmacloud.verify.events import FaultInjected, Observed

_DEADLINE_S = 180.0
_UPGRADE = f"three machines are upgraded from release {RELEASE} under Linux guests, S3 uploads and metrics writers"
_UPGRADE_CHECKS = ("data", "no-restart", "disks-sound", "upgraded")


def check_observed(case: Case, name: str) -> Check:
    """Check that there is at least one observation of this name, and no bad one."""
    seen = [event for event in case.record.events if isinstance(event, Observed) and event.what == name]
    wrong = [event.text for event in seen if not event.ok]
    measured = f"{len(seen) - len(wrong)} of {len(seen)}" + (f"; last: {seen[-1].text}" if seen else "")
    return Check.of(name, wrong, measured, "all").needs(seen)


class OperatorSuite(Suite):
    """A sequence of operator's steps. Each name in ``checks`` needs at least one observation, and no bad one."""

    target = "cluster"
    target_is = "three machines that run `plasma server`"
    default_trials = 1
    of_vms = True
    outage_ends = "the VM ticked again"
    thresholds: ClassVar[dict[str, float]] = {}
    checks: ClassVar[tuple[str, ...]]

    def plan(self, request: RunRequest) -> ScenarioPlan:
        self.refuse_if(self.missing())
        return self.new_plan(
            request,
            __version__,
            ChainFire().traits(),
            trials=1,
            nodes=len(NAMES),
            clients=1,
            rate_per_s=18,
            recovery_deadline_s=_DEADLINE_S,
        )

    def judge(self, case: Case, directory: Path) -> list[Check]:
        return [*(check_observed(case, name) for name in self.checks), check_completed(case, 0)]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        return _measurements(directory).times

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        found = _measurements(directory)
        return WriteCounts.checked(found.acknowledged, found.lost)

    def totals(self, case: Case, directory: Path) -> dict[str, int]:
        return {"faults": sum(isinstance(event, FaultInjected) for event in case.record.events)}


class _ClusterSuite(OperatorSuite):
    """A suite on one cluster of three machines with these ``roles``."""

    roles: ClassVar[tuple[str, ...]] = ("store", "pool", "host")
    other_machines: ClassVar[tuple[str, ...]] = ()
    steps: "staticmethod[[ClusterRig], Coroutine[Any, Any, None]]"

    def missing(self) -> str | None:
        return machines_problem() or find_qemu()[1]

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        return ClusterRig(plan, data, recorder, self.roles, self.other_machines)

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, ClusterRig)
        rig.machines.open()
        await self.steps(rig)


class ClusterShutdown(_ClusterSuite):
    name = "cluster-shutdown"
    must_hold = (
        "after `plasma cluster shutdown`, and after SIGTERM on all machines at once: guests have shut down cleanly, "
        "replicas are equal, and the VMs that ran come back on the same replicas"
    )
    checks = ("guests-shut-down", "data", "order", "replicas-equal", "vms-return", "replicas-stay")
    steps = staticmethod(drive_shutdown)


class ClusterUps(_ClusterSuite):
    name = "cluster-ups"
    must_hold = (
        "a UPS stops the machines up to 30 s apart: every guest is shut down cleanly, none is restarted meanwhile, and "
        "no write is lost; without the switch, guests beside their primary replica still shut down"
    )
    checks = ("guests-shut-down", "no-restart", "machines-stop", "data")
    steps = staticmethod(drive_ups)

    def plan(self, request: RunRequest) -> ScenarioPlan:
        orders = request.only_names or list(UPS_ORDERS)
        if unknown := [name for name in orders if name not in UPS_ORDERS]:
            raise ConfigError(
                f"{self.name} has no order {unknown[0]!r}", hint=f"--only accepts {', '.join(UPS_ORDERS)}"
            )
        return msgspec.structs.replace(super().plan(request), options={ORDERS: ",".join(orders)})


class DisasterRecovery(_ClusterSuite):
    name = "disaster-recovery"
    must_hold = (
        "all machines lose all disks: one backup destination and its key bring back the CA, settings, users, networks, "
        "images, VMs, objects and metrics, with everything written before the backup"
    )
    checks = ("data", "restored", "destroyed")
    roles = ("store", "pool", "host", "objects", "metrics")
    steps = staticmethod(drive_recovery)

    def missing(self) -> str | None:
        return super().missing() or (None if find_spec("pyarrow") else "it needs the extra `flaredb`")


class ClusterUpgrade(_ClusterSuite):
    name = "cluster-upgrade"
    must_hold = (
        f"{_UPGRADE}, and one loses power and goes back on the way: nothing is lost, only its guests restart, "
        "the pool passes a scrub, and backups and the second site need no full copy"
    )
    checks: ClassVar[tuple[str, ...]] = (*_UPGRADE_CHECKS, "pool-intact", "backups-continue", "site-continues")
    roles: ClassVar[tuple[str, ...]] = (*DisasterRecovery.roles, "api")
    other_machines: ClassVar[tuple[str, ...]] = (SECOND_SITE,)
    steps = staticmethod(drive_upgrade)

    def missing(self) -> str | None:
        return DisasterRecovery().missing() or why_missing() or why_no_package()


class ClusterUpgradeFromPrevious(ClusterUpgrade):
    name = "cluster-upgrade-previous"
    must_hold = f"{_UPGRADE}, with one `plasma upgrade` each: nothing is lost, and no guest restarts"
    checks = _UPGRADE_CHECKS
    roles = DisasterRecovery.roles
    other_machines = ()
    steps = staticmethod(drive_plain_upgrade)


class ClusterLinks(_ClusterSuite):
    name = "cluster-links"
    must_hold = (
        "with a second link and a storage network, no fault of one network restarts a guest, the status names each "
        "fault within 15 s, and a store member can change its address"
    )
    checks = ("no-restart", "fault-named", "storage-network", "address-changed", "cluster-moved", "data")
    steps = staticmethod(drive_links)


class ClusterScale(_ClusterSuite):
    name = "cluster-scale"
    must_hold = (
        "twelve machines (--nodes) join at once, replace a lost store member, boot together after a power cut, are "
        "upgraded with one command, and recover from an overload: nothing is lost, and the upgrade restarts no guest"
    )
    checks = ("members", "data", "upgraded", "no-restart", "starved")
    when_asked = True
    steps = staticmethod(drive_scale)

    def missing(self) -> str | None:
        return super().missing() or why_no_package()

    def plan(self, request: RunRequest) -> ScenarioPlan:
        nodes = request.nodes if request.nodes > len(NAMES) else 12  # The option's default is three.
        if nodes > 30:
            raise ConfigError(f"{self.name} runs 4 to 30 machines")
        return msgspec.structs.replace(super().plan(request), nodes=nodes, recovery_deadline_s=2 * _DEADLINE_S)


class ClusterOverload(_ClusterSuite):
    name = "cluster-overload"
    must_hold = (
        f"all machines are starved of CPU time for {STARVED_S} s: they do not flood each other with new connections, "
        "and all VMs are protected again afterwards"
    )
    checks = ("starved", "connections-during", "connections-after", "data")
    steps = staticmethod(drive_overload)


class _ThrottledRig(ClusterRig):
    """A cluster whose pools lie on `ThrottledDrives`."""

    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder, role_names: Sequence[str]) -> None:
        super().__init__(plan, data, recorder, role_names)
        self.drives = ThrottledDrives()
        for name in self.names:
            self.server(name).wrappers["pool"] = self.drives.wrapper

    def _close(self) -> None:
        try:
            super()._close()
        finally:
            self.drives.close()


class WhySlow(_ClusterSuite):
    name = "vm-why-slow"
    must_hold = (
        "a Linux guest is slowed by its own limit, a CPU hog, a neighbour's writes, a resync and a slow drive: "
        "`plasma vm why-slow` names each cause, and none before, and its command restores "
        f"{RECOVERED:.0%} of the commit rate"
    )
    checks = ("undisturbed", "slowed", "cause-named", "recovered")

    def missing(self) -> str | None:
        return super().missing() or throttle_problem()

    def plan(self, request: RunRequest) -> ScenarioPlan:
        faults = request.only_names or list(FAULTS)
        if unknown := [name for name in faults if name not in FAULTS]:
            raise ConfigError(f"{self.name} has no fault {unknown[0]!r}", hint=f"--only accepts {', '.join(FAULTS)}")
        return msgspec.structs.replace(super().plan(request), options={ONLY: ",".join(faults)})

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        return _ThrottledRig(plan, data, recorder, self.roles)

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, _ThrottledRig)
        with rig.drives.mounted({name: rig.data.absolute() / name / "pool" for name in rig.names}):
            rig.machines.open()
        await drive_why_slow(rig, rig.drives)


CLUSTER_SUITES = (
    ClusterShutdown(),
    ClusterUps(),
    DisasterRecovery(),
    ClusterUpgrade(),
    ClusterUpgradeFromPrevious(),
    ClusterLinks(),
    ClusterScale(),
    ClusterOverload(),
    WhySlow(),
)


def _measurements(directory: Path) -> Measurements:
    file = directory / MEASUREMENTS
    return msgspec.json.decode(file.read_bytes(), type=Measurements) if file.exists() else Measurements()
