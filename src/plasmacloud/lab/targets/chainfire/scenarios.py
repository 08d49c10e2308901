"""rolling-upgrade: a cluster is upgraded from the previous release to this version, node by node and under load.

Before the last node is upgraded, some nodes are downgraded and upgraded again, which must be possible until then.
Clients retry as in `rolling-restart`. Every node is polled for the release that it runs.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import ClassVar

from plasmacloud.base.tasks import in_background
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.upgrade import ReplaceProgram
from plasmacloud.lab.scenarios.failover import FailoverScenario, one_trial, start_under_load
from plasmacloud.lab.scenarios.leader_term import check_clean_exit
from plasmacloud.lab.scenarios.rolling_restart import RETRY_FOR_S, check_no_failed_write
from plasmacloud.lab.targets.previous_release import released_command
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.events import FaultInjected, VersionSeen

UP, BACK = "upgrade", "go-back"
_LOOK_S = 0.05


class RollingUpgrade(FailoverScenario):
    """Stops one node at a time, in random order, and restarts it with the other version."""

    name = "rolling-upgrade"
    must_hold = (
        "nodes of the previous release upgraded one at a time under load, some rolled back and upgraded again: every "
        "write succeeds"
    )
    default_trials = 7
    upgrades = True
    thresholds: ClassVar[Mapping[str, float]] = {"rto_max_ms": 1000, "rejoin_max_ms": 30_000}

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
            await rig.finish(KEY_PREFIX)

    def own_checks(self, case: Case) -> list[Check]:
        return [check_no_failed_write(case), check_upgraded(case), check_went_back(case), check_clean_exit(case)]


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
                if (versions := (status.plasmacloudVersion, status.clusterVersion)) != seen:
                    seen = versions
                    rig.record(VersionSeen, node=name, program=versions[0], cluster_version=versions[1])
    finally:
        await api.close()


def check_upgraded(case: Case) -> Check:
    """Check that every node was upgraded, and that all of them report one release at the end."""
    steps: dict[str, str] = {}
    programs: dict[str, str] = {}
    for event in case.record.events:
        if isinstance(event, FaultInjected) and event.fault in (UP, BACK):
            steps.update(dict.fromkeys(event.nodes, event.fault))
        elif isinstance(event, VersionSeen):
            programs[event.node] = event.program
    upgraded = sorted(node for node, step in steps.items() if step == UP)
    releases = {programs.get(node, "nothing") for node in upgraded}
    findings = [f"{node} reports {programs.get(node, 'nothing')}" for node in upgraded if len(releases) > 1]
    check = Check.of("all-upgraded", findings, f"{len(upgraded)} nodes run {', '.join(sorted(releases))}", "all nodes")
    return check.needs(len(upgraded) == case.plan.nodes, "not every node was upgraded")


def check_went_back(case: Case) -> Check:
    """Check that some nodes were rolled back and upgraded again, if the plan had enough trials."""
    faults = [trial.fault.fault for trial in case.trials if trial.fault]
    back, up = faults.count(BACK), faults.count(UP)
    planned = (case.plan.trials - case.plan.nodes) // 2 > 0
    verdict = Verdict.INCONCLUSIVE if planned and not back else Verdict.PASS
    return Check("back-and-up", verdict, f"{up} upgrades, {back} rollbacks", ">= 1 rollback, given enough trials")
