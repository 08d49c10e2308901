"""A failover drill: kill everything that this machine runs, and keep it down until its VMs run elsewhere."""

import time
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.process_tree import relations
from plasmacloud.cluster import records
from plasmacloud.cluster.records import DrilledVm, DrillRecord
from plasmacloud.cluster.supervisor.role_signals import kill_roles
from plasmacloud.cluster.supervisor.supervisor_locks import DOWN, hold
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.maintenance.machine import NotNow, Site
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.service.machine_loss import join_names

_GONE_S: Final = 10.0


async def check_drill(site: Site, max_vms: int) -> list[str]:
    """Check that a drill is safe now, and return the VMs that it would kill. Raises `NotNow` otherwise."""
    if problem := await site.outwait(site.why_needed):
        raise NotNow(f"cannot run a drill now: {problem}", hint="plasma status")
    vms = site.guests()
    if not vms:
        hint = f"plasma vm create ticker probe; plasma vm migrate probe --to {site.name}"
        raise NotNow(f"no VM runs on {site.name}, so a drill would show nothing", hint=hint)
    if len(vms) > max_vms:
        raise NotNow(f"{len(vms)} VMs run on {site.name}, and --max-vms allows {max_vms}: {join_names(vms)}")
    return vms


async def run_drill(site: Site, vms: list[str], within_s: float, rejoin_s: float) -> DrillRecord:
    """Run a drill on the ``vms`` that the operator has agreed to. Raises `NotNow` or `ClientError`."""
    async with site.turn("drill", 0), recording(site.client, "drill", site.name, "host") as task:
        if await check_drill(site, len(vms)) != vms:
            raise NotNow(f"the VMs on {site.name} have changed since the drill was confirmed")
        drill = DrillRecord(machine=site.name, at_ns=time.time_ns(), problem="the drill has not finished")
        key = f"{records.DRILLS}{drill.at_ns:020d}"
        await site.client.put(key, records.encode(drill))
        with hold(site.run_dir, DOWN):
            drill = await _fail_over(site, drill, vms, within_s)
        site.say(f"restarting {site.name}")
        unhealthy = await site.wait(site.why_unhealthy, rejoin_s, while_resyncing=True)
        if unhealthy and not drill.problem:
            drill = replace(drill, problem=f"{site.name} is still unhealthy after {rejoin_s:g} s: {unhealthy}")
        await site.client.put(key, records.encode(drill))
        task.result = f"its VMs ran elsewhere after {drill.took_ns / 1e9:.1f} s"
        if drill.problem:
            task.fail(drill.problem)
    return drill


async def _fail_over(site: Site, drill: DrillRecord, vms: list[str], within_s: float) -> DrillRecord:
    began_ns = time.monotonic_ns()
    killed = kill_roles(site.run_dir)
    site.say(f"killed {len(killed)} processes of {site.name}")
    back: dict[str, DrilledVm] = {}

    def missing() -> str:
        now = site.cloud.current()
        for name in [name for name in vms if name not in back]:
            if vm := _elsewhere(now, name, site.name, time.monotonic_ns() - began_ns):
                back[name] = vm
                site.say(f"{name} runs on {vm.host} after {vm.took_ns / 1e9:.1f} s")
        late = [name for name in vms if name not in back]
        return f"{join_names(late)} did not run elsewhere within {within_s:g} s" if late else ""

    def survivors() -> str:
        left = sorted(relations().keys() & {*killed})
        return f"killed processes have not exited: {left}" if left else ""

    problem = await site.wait(missing, within_s) or await site.wait(survivors, _GONE_S)
    return replace(drill, killed=killed, vms=tuple(back.values()), problem=problem)


def _elsewhere(now: Snapshot, name: str, host: str, took_ns: int) -> DrilledVm | None:
    """Return a VM's drill result once it runs on another host and the proof of its fence is recorded."""
    vm = now.inventory.vms.get(name)
    owner = vm.owner if vm is not None else None
    if owner is None or owner.host == host or owner.phase is not Phase.RUNNING:
        return None
    move = next((each for each in now.moves.get(name, ()) if each.generation == owner.generation and each.proof), None)
    if move is None:
        return None
    return DrilledVm(name=name, host=owner.host, generation=owner.generation, took_ns=took_ns, closed=move.closed)
