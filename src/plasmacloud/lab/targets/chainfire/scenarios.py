"""rolling-upgrade: a cluster is upgraded from the previous release to this version, node by node and under load.

Before the last node is upgraded, some nodes are downgraded and upgraded again, which must be possible until then.
Clients retry as in `rolling-restart`. Every node is polled for its program version and the cluster version, which may
rise only after the last node is upgraded. At the end, leases, which the new version enables, are tested on every node.
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import ClassVar

from plasmacloud.base.tasks import in_background
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.upgrade import ReplaceProgram
from plasmacloud.lab.scenarios.failover import FailoverScenario, one_trial, start_under_load
from plasmacloud.lab.scenarios.leader_term import check_clean_exit
from plasmacloud.lab.scenarios.rolling_restart import RETRY_FOR_S, check_no_failed_write
from plasmacloud.lab.targets.chainfire.previous_release import released_command
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.events import FaultInjected, LeaseTried, NodeStarted, ProcessEnded, VersionSeen

UP, BACK = "upgrade", "go-back"
_NEWEST_VERSION = 2  # the cluster version of releases 0.2.0 and later
_LOOK_S = 0.05
_TTL_S = 1
_GONE_S = 15.0


class RollingUpgrade(FailoverScenario):
    """Stops one node at a time, in random order, and restarts it with the other version."""

    name = "rolling-upgrade"
    must_hold = (
        "nodes of the previous release upgraded one at a time under load, some rolled back and upgraded again: every "
        "write succeeds, the cluster version rises only after the last node, and then leases work"
    )
    default_trials = 7
    upgrades = True
    thresholds: ClassVar[Mapping[str, float]] = {"rto_max_ms": 1000, "rejoin_max_ms": 30_000, "rise_max_ms": 10_000}

    async def drive(self, rig: Rig) -> None:
        cluster, named = rig.cluster, rig.plan.options.get("released")
        specs = [cluster[name].spec for name in cluster.names]
        program = released_command(Path(named) if named else None, specs[0].data_dir.parent / "released")
        release = cluster.target.released_as(program)
        assert release is not None, "the target has no previous release to upgrade from"
        argv = {UP: cluster.target.argv, BACK: release.argv}
        for spec in specs:
            cluster.prepare(spec.name, release.argv(spec, specs))
        rig.workload.retry_for_s = RETRY_FOR_S
        async with in_background(_watch_versions(rig)):
            await start_under_load(rig)
            order = cluster.names
            rig.rng.shuffle(order)
            for number, (step, name) in enumerate(upgrade_steps(order, rig.plan.trials), 1):
                fault = ReplaceProgram(step, name, argv[step](cluster[name].spec, specs))
                await one_trial(rig, number, partial(_this, fault))
            await _try_leases(rig)
            await rig.finish(KEY_PREFIX)

    def own_checks(self, case: Case) -> list[Check]:
        return [
            check_no_failed_write(case),
            check_version(case),
            check_leases(case),
            check_went_back(case),
            check_clean_exit(case),
        ]


def _this(fault: Fault[Rig], _rig: Rig, _leadership: Leadership) -> Fault[Rig]:
    return fault


def upgrade_steps(order: list[str], trials: int) -> list[tuple[str, str]]:
    """Return the (step, node) pairs: upgrade all but the last node, roll some back and forward, upgrade the last.

    A leftover trial restarts an upgraded node. With fewer trials than nodes, some nodes are not upgraded.
    """
    *first, last = order
    steps = [(UP, name) for name in first]
    for number in range((trials - len(order)) // 2):
        name = first[-1 - number % len(first)]
        steps += [(BACK, name), (UP, name)]
    steps += [(UP, last), (UP, order[0])]
    return steps[:trials]


async def _watch_versions(rig: Rig) -> None:
    """Record every change in the versions that the nodes report."""
    await asyncio.gather(*(_watch_node(rig, name) for name in rig.cluster.names))


async def _watch_node(rig: Rig, name: str) -> None:
    address = rig.cluster[name].spec.client
    api, seen = NodeApi(address.host, address.port), ("", 0)
    try:
        while True:
            await asyncio.sleep(_LOOK_S)
            with suppress(AttemptFailed):
                status = await api.status(timeout=1.0)
                program = status.plasmacloudVersion or status.version.partition("+chainfire.")[2]
                says = program, status.clusterVersion or 1  # the first release reports no cluster version
                if says != seen:
                    seen = says
                    rig.record(VersionSeen, node=name, program=program, cluster_version=says[1])
    finally:
        await api.close()


async def _try_leases(rig: Rig) -> None:
    rig.doing("waiting for leases")
    deadline = time.monotonic() + rig.plan.threshold("rise_max_ms") / 1000
    for name in rig.cluster.names:
        began = time.monotonic()
        problem = await _try_lease(str(rig.cluster[name].spec.client), f"lab-lease/{name}", deadline)
        rig.record(LeaseTried, node=name, took_ms=(time.monotonic() - began) * 1000, problem=problem)


async def _try_lease(endpoint: str, key: str, deadline: float) -> str:
    """Verify that a leased key is deleted when its lease expires. Return the problem, or an empty string."""
    async with Client([endpoint]) as client:
        while True:
            try:
                lease = (await client.lease_grant(_TTL_S)).id
                await client.put(key, "leased", lease=lease)
                break
            except ClientError as error:
                if time.monotonic() > deadline:
                    return str(error)
                await asyncio.sleep(_LOOK_S)
        async for _ in Polling(_GONE_S, _LOOK_S):
            with suppress(ClientError):
                if not (await client.get(key)).kvs:
                    return ""
    return f"the leased key still exists after {_GONE_S:g} s"


def check_version(case: Case) -> Check:
    """Check that the cluster version stays unchanged while any node runs the old release, then rises everywhere.

    A cluster that starts at the newest version has nothing to rise to.
    """
    released = {event.node for event in case.record.events if isinstance(event, NodeStarted)}
    next_program = dict.fromkeys(released, BACK)  # the version each node starts next
    versions: dict[str, int] = {}
    programs: dict[str, str] = {}
    findings: list[str] = []
    upgraded_ns = rose_ns = first = 0
    for event in case.record.events:
        match event:
            case FaultInjected(fault=step) if step in (UP, BACK):
                next_program.update(dict.fromkeys(event.nodes, step))
            case ProcessEnded():
                released.discard(event.node)
            case NodeStarted() if next_program[event.node] == BACK:
                released.add(event.node)
            case NodeStarted() if not released:
                upgraded_ns = upgraded_ns or event.at_ns
            case VersionSeen():
                first = first or event.cluster_version
                versions[event.node], programs[event.node] = event.cluster_version, event.program
                if event.cluster_version > first and released:
                    old = ", ".join(sorted(released))
                    findings.append(f"{event.node} has version {event.cluster_version} before the upgrade of {old}")
                if not rose_ns and len(versions) == case.plan.nodes and min(versions.values()) > first:
                    rose_ns = event.at_ns
            case _:
                pass
    limit_ms, took_ms = case.plan.threshold("rise_max_ms"), (rose_ns - upgraded_ns) / 1e6
    measured = f"{first} to {max(versions.values())}, {took_ms:.0f} ms after the last start" if rose_ns else "no rise"
    check = Check.of("version-rises-last", findings, measured, f"after the last upgrade, <= {limit_ms:g} ms")
    has_risen = first >= _NEWEST_VERSION or (rose_ns and took_ms <= limit_ms)
    states = [f"{node}: {programs[node]}, version {versions[node]}" for node in sorted(versions)]
    return check.needs(upgraded_ns, "not every node was upgraded").needs(has_risen, *states, bad=Verdict.FAIL)


def check_leases(case: Case) -> Check:
    """Check that every node grants leases after the upgrade, and that a key expires with its lease."""
    tried = [event for event in case.record.events if isinstance(event, LeaseTried)]
    findings = [f"{event.node}: {event.problem}" for event in tried if event.problem]
    good = sum(not event.problem for event in tried)
    check = Check.of("leases-work", findings, f"at {good} of {case.plan.nodes} nodes", f"at all {case.plan.nodes}")
    return check.needs(len(tried) >= case.plan.nodes)


def check_went_back(case: Case) -> Check:
    """Check that some nodes were rolled back and upgraded again, if the plan had enough trials."""
    faults = [trial.fault.fault for trial in case.trials if trial.fault]
    back, up = faults.count(BACK), faults.count(UP)
    planned = (case.plan.trials - case.plan.nodes) // 2 > 0
    verdict = Verdict.INCONCLUSIVE if planned and not back else Verdict.PASS
    return Check("back-and-up", verdict, f"{up} upgrades, {back} rollbacks", ">= 1 rollback, given enough trials")
