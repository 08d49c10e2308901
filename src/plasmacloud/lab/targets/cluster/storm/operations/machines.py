"""Operations for the routine maintenance of machines and pools."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from plasmacloud.lab.targets.cluster.storm.healing import heal, machines_return
from plasmacloud.lab.targets.cluster.storm.inventory import (
    PAUSED,
    RUNNING,
)
from plasmacloud.lab.targets.cluster.storm.model.causes import Harm
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, follow_manual, insist, send
from plasmacloud.lab.targets.cluster.storm.operations.vms import (
    ensure_running,
)
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, RoundFailed, Storm


@contextlib.asynccontextmanager
async def drained(storm: Storm, machine: str, *, keep_disks: bool) -> AsyncIterator[None]:
    """Drain a machine, wait until its VMs have left, and undrain it afterwards."""

    async def remaining() -> str:
        host = await storm.api.get(f"/v1/hosts/{machine}")
        return f"{machine} is {host['state']} and still has {', '.join(host['vms'])}" if host["vms"] else ""

    if not keep_disks:
        storm.causes.moved |= storm.uuids
    if (await insist(storm, f"POST /v1/hosts/{machine}/drain", {"keep_disks": keep_disks})).is_refusal:
        raise NotApplicable("the drain was refused")
    try:
        await machines_return(storm)
        await storm.require("healing/drain", remaining)
        yield
    except (NotApplicable, RoundFailed):
        await insist(storm, f"POST /v1/hosts/{machine}/undrain")
        raise
    await insist(storm, f"POST /v1/hosts/{machine}/undrain")


@operation("POST /v1/hosts/{name}/drain", "POST /v1/hosts/{name}/undrain")
async def drain(storm: Storm, step: Step) -> None:
    async with drained(storm, await storm.machine(step), keep_disks=step.pick(True, False)):
        await asyncio.sleep(step.pick(0, 2, digit=1))


@operation(slow=True)
async def reboot_machine(storm: Storm, step: Step) -> None:
    """Reboot a machine as the manual describes, which must neither restart a guest nor copy a disk."""
    machine, deployment = await storm.machine(step), storm.deployment
    async with drained(storm, machine, keep_disks=True), deployment.in_use[machine]:
        await deployment.servers[machine].process.stop_async(storm.deadline_s)
        await deployment.power_off([machine])
        await deployment.power_on(machine)
        await machines_return(storm)


@operation("POST /v1/pools/{name}/rebalance")
async def rebalance(storm: Storm, step: Step) -> None:
    storm.following |= storm.uuids  # The moves may outlast the next audit.
    await change(storm, "POST /v1/pools/default/rebalance")


@operation(slow=True)
async def shut_down_cluster(storm: Storm, step: Step) -> None:
    await heal(storm)
    for vm in storm.disks:
        if storm.facts[f"vm/{vm}"] == PAUSED:
            await ensure_running(storm, vm)
    storm.causes.started |= storm.uuids
    await follow_manual(storm, "cluster", "shutdown", "--yes")
    await follow_manual(storm, "cluster", "start")


@contextlib.asynccontextmanager
async def dead(storm: Storm, machine: str) -> AsyncIterator[None]:
    """Cut a machine's power as soon as the cluster says that it may die, and require that all guests continue.

    The caller switches the machine on again.
    """

    async def needed() -> str:
        outlook = await storm.api.get(f"/v1/hosts/{machine}/what-if")
        return "" if outlook["may_die"] else f"{machine} must not die"

    async def stalled() -> str:
        running = (vm for vm in storm.disks if storm.facts[f"vm/{vm}"] == RUNNING)
        silent = [vm for vm in running if not storm.has_written(storm.disks[vm].uuid, since_s)]
        return f"{machine} was allowed to die, but without it these VMs are down: {', '.join(silent)}" if silent else ""

    await machines_return(storm)
    if problem := await storm.persisting(needed):
        raise NotApplicable(problem)
    async with storm.deployment.in_use[machine]:
        storm.causes.faults.append((Harm.POWER_CUT, [machine], storm.deadline_s))
        storm.journal.write(f"    {await storm.deployment.power_off([machine])}")
        since_s = storm.now_s() + 1
        await storm.require("truth/may-die", stalled)
        yield


@operation("POST /v1/hosts/{name}/confirm-dead", slow=True)
async def test_failover(storm: Storm, step: Step) -> None:
    machine = await storm.machine(step)
    async with dead(storm, machine):
        await send(storm, f"POST /v1/hosts/{machine}/confirm-dead", {"reason": "a test", "operator": "storm"})
        await storm.deployment.power_on(machine)
