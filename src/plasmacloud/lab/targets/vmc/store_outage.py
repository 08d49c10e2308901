"""The VM suite in which the store loses its quorum while all hosts and storage servers stay healthy."""

import asyncio
import signal
import time
from pathlib import Path
from typing import ClassVar, Final

import msgspec

from plasmacloud.base.process_tree import send
from plasmacloud.client.errors import ClientError
from plasmacloud.lab.engine.checks import Case, check_longest, experiment_checks
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import WriteCounts
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.checks import (
    check_one_writer,
    check_paused,
    check_runs_once,
    check_store_back,
    check_unaffected_vms,
    tick_gaps_ms,
)
from plasmacloud.lab.targets.vmc.failovers import Evidence, failovers
from plasmacloud.lab.targets.vmc.host_faults import HostFault
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_in_sync, all_tick
from plasmacloud.lab.targets.vmc.layout import STORE
from plasmacloud.lab.targets.vmc.observations import ClusterState, StoreBack
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath
from plasmacloud.verify.checks import Check

_OUTAGE: Final = "outage_s"
_SHORTEST_S: Final = 8.0
"""An outage outlasts both the hosts' leases and their first grants."""
_LAST_TICKS_S: Final = 5.0
_AFTERMATH_S: Final = 6.0
"""A trial continues until the hosts' last grants have run out, so that a late pause or failover is seen."""
_STOPPED_S: Final = 5.0
_READ_S: Final = 1.0


class LoseStore(HostFault):
    """Kills two of the three store members and keeps them down in odd trials, and freezes them in even trials."""

    name = names.LOSE_STORE

    async def arrange(self, rig: VmRig) -> None:
        await all_in_sync(rig)

    async def inject(self, rig: VmRig) -> int:
        lost = _two_of(rig.victim)
        for each in lost:
            rig.hosts.cloud.servers[each].prevent_restarts()
        pids = rig.hosts.mark_for_kill(STORE, lost) if rig.trial % 2 else rig.hosts.role_pids(STORE, lost)
        at_ns = rig.record_fault(self.name, *lost)
        send(signal.SIGKILL if rig.trial % 2 else signal.SIGSTOP, pids)

        async def refuses_reads() -> bool:
            try:
                await rig.client.get("probe", timeout=_READ_S)
            except ClientError:
                return True
            return False

        landed = await rig.happens(refuses_reads, timeout=_STOPPED_S)
        evidence = f"{'killed' if rig.trial % 2 else 'froze'} {', '.join(map(str, pids))}"
        evidence += f"; the store {'answers no' if landed else 'still answers'} reads"
        rig.record_proof(self.name, landed and len(pids) == len(lost), evidence)
        return at_ns

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        await asyncio.sleep(float(rig.plan.options[_OUTAGE]))
        seen = dict(rig.workload.seen)
        await rig.ticks(1, timeout=_LAST_TICKS_S)
        still = tuple(vm for vm in rig.vms if rig.workload.seen[vm] == seen[vm])
        send(signal.SIGCONT, rig.hosts.role_pids(STORE, _two_of(rig.victim)))
        for each in _two_of(rig.victim):
            rig.hosts.cloud.servers[each].allow_restarts()
        await rig.store_leader()
        began_ns = time.monotonic_ns()
        ok = await rig.ticks(1, timeout=rig.plan.recovery_deadline_s)
        rig.recorder.append(
            names.STORE_BACK, StoreBack(rig.trial, still, (time.monotonic_ns() - began_ns) / 1e6 if ok else None)
        )
        await asyncio.sleep(_AFTERMATH_S)
        return ok and await all_tick(rig)

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: `is_over` has brought the members back."""


def _two_of(host: str) -> tuple[str, ...]:
    """Return this host and the next one."""
    return host, names.HOSTS[(names.HOSTS.index(host) + 1) % len(names.HOSTS)]


class VmStoreLost(VmHostDeath):
    """Removes the store's quorum for much longer than the hosts' leases."""

    name = "vm-store-lost"
    must_hold = "the store has no quorum: all VMs keep running without a pause, and none restarts or runs twice"
    default_trials = 3
    goes_first = False
    thresholds: ClassVar[dict[str, float]] = {"back_max_ms": 10_000, "gap_max_ms": 1000}
    storages = names.STORAGES
    fault = LoseStore
    event = ""

    def plan(self, request: RunRequest) -> ScenarioPlan:
        """Return the plan. With ``--minutes``, the outages of all trials add up to that time."""
        plan = super().plan(request)
        outage_s = max(_SHORTEST_S, request.minutes * 60 / plan.trials if request.minutes else 0.0)
        return msgspec.structs.replace(plan, options={**plan.options, _OUTAGE: f"{outage_s:g}"})

    def judge(self, case: Case, directory: Path) -> list[Check]:
        evidence = self.load(case, directory)
        if _OUTAGE in case.plan.options:
            gaps = check_longest("no-pause", _gaps_ms(case, evidence), [], case.plan.threshold("gap_max_ms"))
            during = [check_kept_running(evidence), gaps]
        else:  # Release 0.2.0 recorded this evidence, and it promised a pause.
            during = [check_paused(evidence)]
        return [
            check_store_back(case, evidence),
            *during,
            check_one_writer(failovers(case, evidence), evidence),
            check_runs_once(evidence),
            *check_unaffected_vms(case, evidence, everywhere=True),
            *experiment_checks(case),
        ]

    def counts(self, case: Case, directory: Path) -> WriteCounts:
        return self.ticks_seen(case, directory)

    def distributions(self, case: Case, directory: Path) -> dict[str, list[float]]:
        evidence = self.load(case, directory)
        if _OUTAGE in case.plan.options:
            times = {"gap_ms": [gap_ms for _, gap_ms in _gaps_ms(case, evidence)]}
        else:
            times = {"back_ms": [back.took_ms for back in evidence.store_back if back.took_ms is not None]}
        return times


def _gaps_ms(case: Case, evidence: Evidence) -> list[tuple[int, float]]:
    return tick_gaps_ms(case, evidence, everywhere=True)


def check_kept_running(evidence: Evidence) -> Check:
    """Check that every guest was still writing at the end of the store's outage."""
    problems = [f"trial {back.trial}: {vm} did not run" for back in evidence.store_back for vm in back.stood_still]
    measured = f"{len(problems)} stood still in {len(evidence.store_back)} outages"
    return Check.of("kept-running", problems, measured, "none").needs(evidence.store_back)
