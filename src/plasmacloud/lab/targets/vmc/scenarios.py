"""The VM failover suites: their plans, rigs and verdicts. The steps are in `steps` and the checks in `checks`."""

import dataclasses
import functools
import importlib.metadata
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.units import parse_duration
from plasmacloud.lab.engine.checks import Case, check_completed, check_fault_landed, check_traffic, experiment_checks
from plasmacloud.lab.engine.cluster_sharing import RunningCluster
from plasmacloud.lab.engine.plan import ScenarioPlan, Traits
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import AnyRig, Suite, WriteCounts
from plasmacloud.lab.targets.stores import STORES
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.checks import (
    check_agent_back,
    check_fenced_first,
    check_frozen,
    check_generation,
    check_leader_too,
    check_old_copies,
    check_one_writer,
    check_rpo,
    check_rto,
    check_runs_once,
    check_ticking_on,
    check_unaffected_vms,
    lost_ticks,
    tick_gaps_ms,
)
from plasmacloud.lab.targets.vmc.failovers import PARTS, Evidence, acknowledged_ticks, failovers, load
from plasmacloud.lab.targets.vmc.headline import headline
from plasmacloud.lab.targets.vmc.host_faults import CutOff, Freeze, Isolate, NewFault, PowerCut
from plasmacloud.lab.targets.vmc.hosts import Hosts
from plasmacloud.lab.targets.vmc.layout import Layout
from plasmacloud.lab.targets.vmc.process_faults import FreezeKeeper, KillAgent, KillGuests, KillKeeper
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.steps import SECOND_COPY, drive
from plasmacloud.sandbox.cloud.plan import DEFAULT_RESTART_DELAY_S
from plasmacloud.sandbox.network.machines import machines_problem
from plasmacloud.verify.checks import Check

TICKS_PER_S = 18
MIN_TICKS = 30
VMS = 2
SUPERVISED = "supervised"
"""The plan option which says that `plasma server` ran the roles. Evidence from before release 0.4.0 lacks it."""
DELAY_VARIABLE = "PLASMA_LAB_RESTART_DELAY"
"""Gives another restart delay to the scenarios that work with any, such as ``0s`` for a shorter run."""
PROMPT_RESTART = {"rto_p50_ms": 6000.0, "rto_max_ms": 10_000.0}
"""The limits of a restart that does not wait for the restart delay."""
_FIND_QEMU = """
from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.qemu_programs import find_qemu
try:
    print(find_qemu())
except ConfigError as error:
    print(f"{error} ({error.hint})")
    raise SystemExit(int(error.exit_code))
"""
"""A script that finds QEMU. It runs in a subprocess, because the lab must not import the VM code under test."""


def after_delay(thresholds: Mapping[str, float]) -> dict[str, float]:
    """Return the same limits for a restart that waits for the default restart delay."""
    return {name: limit_ms + DEFAULT_RESTART_DELAY_S * 1000 for name, limit_ms in thresholds.items()}


def _chosen_delay_s() -> int | None:
    return round(parse_duration(text)) if (text := os.environ.get(DELAY_VARIABLE)) else None


class VmHostDeath(Suite):
    """Cuts the power of one of three hosts in each trial, while VMs write a counter to their disks."""

    name = "vm-host-death"
    target = "vmc"
    target_is = "three hosts with QEMU, disks served from a fourth machine"
    must_hold = "host lost: its VMs restart elsewhere after the delay, never run twice, and lose no acknowledged write"
    default_trials = 10
    of_vms = True
    goes_first = True
    thresholds: ClassVar[dict[str, float]] = after_delay(PROMPT_RESTART)

    # `Layout` explains these attributes.
    storages: tuple[str, ...] = (names.STORAGE,)
    all_roles = False
    http_roles = False
    shared = False
    replicas = 2
    pool_settings: ClassVar[Mapping[str, object]] = {}
    small_disks = False
    has_second_link = False
    restart_delay_s: int | None = None
    """The delay that the scenario's subject needs. Otherwise, it has the cluster's default, or `DELAY_VARIABLE`."""
    fault: NewFault = PowerCut
    event = "host lost"
    """What the headline calls the fault. If it is empty, there is no headline."""

    def rig_class(self, plan: ScenarioPlan) -> type[VmRig]:
        """Return the rig class for the plan's kind of guest."""
        return VmRig

    def missing(self) -> str | None:
        return machines_problem() or find_qemu()[1]

    def plan(self, request: RunRequest) -> ScenarioPlan:
        store = STORES[request.store]
        self.refuse_if(self.missing() or store.missing())
        version = importlib.metadata.version("plasmacloud")
        other = "" if store.name == "chainfire" else f", {store.version()}"
        vms = min(VMS, request.clients or VMS)
        plan = self.new_plan(
            request,
            f"plasmacloud {version}, {find_qemu()[0]}{other}",
            Traits(term_lags=False, graceful_statuses=(0,), election_timeout_ms=3000),
            nodes=len(names.HOSTS),
            clients=vms,
            rate_per_s=TICKS_PER_S,
            min_traffic=MIN_TICKS,
            shortened=request.preset.shortened,
            options={"vms": str(vms), "store": store.name, SUPERVISED: "yes"},
        )
        return msgspec.structs.replace(plan, recovery_deadline_s=plan.recovery_deadline_s + DEFAULT_RESTART_DELAY_S)

    def layout(self, plan: ScenarioPlan) -> Layout:
        return Layout(
            storages=self.storages,
            all_roles=self.all_roles,
            http_roles=self.http_roles,
            shared=self.shared,
            replicas=int(plan.options.get("replicas", self.replicas)),
            pool_settings=self.pool_settings,
            small_disks=self.small_disks,
            tracks_writes=self.fault().cuts_power,
            etcd=plan.options["store"] == "etcd",
            restart_delay_s=_chosen_delay_s() if self.restart_delay_s is None else self.restart_delay_s,
            has_second_link=self.has_second_link,
        )

    def rig(self, plan: ScenarioPlan, data: Path, recorder: Recorder) -> AnyRig:
        hosts = Hosts(self.layout(plan), data)
        try:
            return self.rig_class(plan)(plan, recorder, hosts.machines, hosts)
        except BaseException:
            hosts.close()
            raise

    def shares_cluster(self, plan: ScenarioPlan) -> bool:
        """Return whether the scenario needs no new cluster, and leaves nothing behind but its VMs."""
        return self.rig_class(plan) is VmRig

    def detach_cluster(self, rig: AnyRig) -> Hosts | None:
        assert isinstance(rig, VmRig)
        rig.owns_hosts = not self.shares_cluster(rig.plan)
        return None if rig.owns_hosts else rig.hosts

    def rig_on(self, cluster: RunningCluster, plan: ScenarioPlan, recorder: Recorder) -> AnyRig | None:
        if isinstance(cluster, Hosts) and self.can_run_on(cluster.layout, plan):
            return self.rig_class(plan)(plan, recorder, cluster.machines, cluster)
        return None

    def can_run_on(self, layout: Layout, plan: ScenarioPlan) -> bool:
        """Return whether a used cluster fits the plan. Needless write tracking is harmless unless speed is judged."""
        wanted = self.layout(plan)
        fits = layout == wanted or (plan.untimed and layout == dataclasses.replace(wanted, tracks_writes=True))
        return fits and self.shares_cluster(plan)

    async def drive(self, rig: AnyRig) -> None:
        assert isinstance(rig, VmRig)
        await drive(rig, self.fault())

    def load(self, case: Case, directory: Path) -> Evidence:
        return load(case, directory)

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        found = failovers(case, evidence)
        return [
            check_rto(case, found),
            check_one_writer(found, evidence),
            check_rpo(found, evidence),
            check_fenced_first(found, evidence),
            check_generation(found),
            check_runs_once(evidence),
            *check_unaffected_vms(case, evidence),
            check_fault_landed(case),
            check_leader_too(evidence),
            check_traffic(case),
            check_completed(case, case.plan.trials),
        ]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        found = failovers(case, self.load(case, directory))
        times = {"rto_ms": [each.took_ms for each in found if each.took_ms is not None]}
        for part in PARTS:
            times[part] = [each.parts_ms[part] for each in found if part in each.parts_ms]
        times["rejoin_ms"] = case.rejoins_ms
        return times

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        """Count the ticks that were acknowledged on failed hosts' consoles, and those missing from the disks."""
        evidence = self.load(case, directory)
        acknowledged = len(acknowledged_ticks(evidence.consoles.values()))
        lost = len(lost_ticks(failovers(case, evidence), evidence))
        return WriteCounts.checked(acknowledged, lost)

    def ticks_seen(self, case: Case, directory: Path) -> WriteCounts:
        """Count the ticks observed on the disks, for suites in which no host fails and no console is saved."""
        seen = sum(map(len, self.load(case, directory).ticks.values()))
        return WriteCounts.checked(seen)

    def headline(self, judgement: ScenarioResult) -> str:
        return headline(judgement, self.event) if self.event else ""


class _HostComesBack(VmHostDeath):
    """Base class of the suites in which the host returns with stale instances of VMs that now run elsewhere."""

    default_trials = 5
    goes_first = False
    restart_delay_s = 0  # The new instance must start while the stale one is most likely to write.
    thresholds: ClassVar[dict[str, float]] = {**PROMPT_RESTART, "old_copy_max_ms": 10_000}

    def judge(self, case: Case, directory: Path) -> list[Check]:
        return [*super().judge(case, directory), check_old_copies(case, load(case, directory))]

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        ended = [copy.ended_ms for copy in load(case, directory).old_copies if copy.ended_ms is not None]
        return {**super().distributions(case, directory), "old_copy_ms": ended}


class VmHostFreeze(_HostComesBack):
    """Freezes a host for longer than its lease."""

    name = "vm-host-freeze"
    must_hold = (
        "host frozen for longer than its lease: its VMs restart elsewhere; when it resumes, the stale instances "
        "cannot write and are killed"
    )
    fault = Freeze
    event = "host frozen"

    def judge(self, case: Case, directory: Path) -> list[Check]:
        return [*super().judge(case, directory), check_frozen(case)]


class VmHostCutOff(_HostComesBack):
    """Partitions a host from the store, while its VMs can still reach their disks."""

    name = "vm-host-cut-off"
    must_hold = (
        "host cut off from the store but not from the storage: its VMs restart elsewhere; the stale instances "
        "cannot write and are killed when the host returns"
    )
    fault = CutOff
    event = "host cut off"


class VmHostIsolated(_HostComesBack):
    """Partitions a host from both the store and the storage."""

    name = "vm-host-isolated"
    must_hold = "host cut off from everything: its VMs restart elsewhere, and the stale instances cannot write"
    fault = Isolate
    event = "host isolated"


class VmKeeperFreeze(_HostComesBack):
    """Freezes a host's keeper, the process that would pause the guests before the lease expires."""

    name = "vm-keeper-freeze"
    must_hold = "a host's keeper frozen under running guests: they restart elsewhere, and stale instances cannot write"
    fault = FreezeKeeper
    event = "keeper frozen"


class VmKeeperKill(VmHostDeath):
    """Kills a host's keeper, the parent of its guests, while the machine keeps running."""

    name = "vm-keeper-kill"
    must_hold = "a host's keeper killed: its guests die with it and are restarted; no acknowledged write is lost"
    default_trials = 5
    goes_first = False
    thresholds: ClassVar[dict[str, float]] = PROMPT_RESTART
    fault = KillKeeper

    def headline(self, judgement: ScenarioResult) -> str:
        had_to_move = any(check.name == "rto" and "elsewhere" in check.measured for check in judgement.checks)
        return headline(judgement, "keeper killed", place="elsewhere" if had_to_move else "again")

    def judge(self, case: Case, directory: Path) -> list[Check]:
        """Return the checks. A supervisor restarts the keeper, so the VMs may come back on the same host."""
        recoveries = failovers(case, load(case, directory))
        rto = check_rto(case, recoveries, elsewhere=SUPERVISED not in case.plan.options)
        return [rto, *super().judge(case, directory)[1:]]


class VmQemuKill(VmHostDeath):
    """Kills the guests' QEMU processes while their host keeps running."""

    name = "vm-qemu-kill"
    must_hold = "QEMU killed: the VM restarts immediately, never runs twice, and loses no acknowledged write"
    default_trials = 5
    goes_first = False
    thresholds: ClassVar[dict[str, float]] = {"rto_p50_ms": 2000, "rto_max_ms": 5000}
    fault = KillGuests

    def judge(self, case: Case, directory: Path) -> list[Check]:
        found = failovers(case, load(case, directory))
        return [check_rto(case, found, elsewhere=False), *super().judge(case, directory)[1:]]

    def headline(self, judgement: ScenarioResult) -> str:
        return headline(judgement, "QEMU killed", place="again")


class VmAgentKill(VmHostDeath):
    """Kills the agent that manages a host's VMs."""

    name = "vm-agent-kill"
    must_hold = "a host's agent killed: it restarts immediately and adopts all VMs; no guest is affected"
    default_trials = 5
    goes_first = False
    thresholds: ClassVar[dict[str, float]] = {"agent_max_ms": 5000, "gap_max_ms": 1000}
    fault = KillAgent
    event = ""

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = load(case, directory)
        return [
            check_ticking_on(case, evidence),
            check_one_writer(failovers(case, evidence), evidence),
            check_runs_once(evidence),
            *check_unaffected_vms(case, evidence, everywhere=True),
            check_agent_back(case, evidence),
            *experiment_checks(case),
        ]

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        return self.ticks_seen(case, directory)

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        evidence = load(case, directory)
        back = [agent.took_ms for agent in evidence.agents if agent.took_ms is not None]
        return {"gap_ms": [gap_ms for _, gap_ms in tick_gaps_ms(case, evidence)], "agent_ms": back}


class VmSecondCopy(VmHostDeath):
    """The lab's self-test: a stale instance of a VM keeps writing. Must FAIL."""

    name = "vm-second-copy"
    target = "vmc-canary"
    target_is = "three hosts with QEMU, and a stale VM instance that is not fenced: must FAIL"
    must_hold = "must FAIL: a stale instance of the VM keeps writing to its disk, and the lab must detect that"
    default_trials = 1
    goes_first = False

    def plan(self, request: RunRequest) -> ScenarioPlan:
        plan = super().plan(request)
        return msgspec.structs.replace(plan, options={**plan.options, SECOND_COPY: "yes"})

    def layout(self, plan: ScenarioPlan) -> Layout:
        """Return a layout without write tracking, because this self-test is about fencing and not about durability."""
        return dataclasses.replace(super().layout(plan), tracks_writes=False)


@functools.lru_cache(maxsize=1)
def find_qemu() -> tuple[str, str | None]:
    """Return (description of the QEMU that hosts will use, None), or ("", why there is none).

    Raises `PlasmaError` if the search itself fails, because that is a defect and not a missing prerequisite.
    """
    done = subprocess.run([sys.executable, "-c", _FIND_QEMU], capture_output=True, text=True, timeout=60, check=False)
    if done.returncode == 0:
        return done.stdout.strip(), None
    if done.returncode == ExitCode.CONFIG:
        return "", done.stdout.strip()
    raise PlasmaError(f"the search for QEMU failed with status {done.returncode}: {done.stderr.strip()}")
