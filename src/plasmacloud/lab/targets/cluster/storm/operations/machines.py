"""Operations for the routine maintenance of machines and pools."""

import asyncio
import contextlib
import itertools
import sys
import time
from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

from plasmacloud.base.tasks import run_all
from plasmacloud.lab.targets.cluster.storm.faults.links import unplugged
from plasmacloud.lab.targets.cluster.storm.healing import BOOT_S, heal, machines_return
from plasmacloud.lab.targets.cluster.storm.inventory import (
    PAUSED,
    RUNNING,
    read_replicas,
)
from plasmacloud.lab.targets.cluster.storm.model.causes import LEASE_S, Harm
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import (
    change,
    eventually,
    follow_manual,
    insist,
    send,
)
from plasmacloud.lab.targets.cluster.storm.operations.vms import (
    ensure_running,
)
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, RoundFailed, Storm
from plasmacloud.lab.targets.cluster.ups_orders import DARK_S, UPS_ORDERS, UpsOrder

UPS_SHUTDOWN: Final = "ups-shutdown"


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
    """Reboot a machine after a drain, which must neither restart a guest nor copy a disk."""
    machine = await storm.machine(step)
    async with drained(storm, machine, keep_disks=True):
        await reboot(storm, machine)


@operation("PATCH /v1/cluster/migration", slow=True)
async def reboot_without_drain(storm: Storm, step: Step) -> None:
    """Reboot a machine that runs guests. Unless a fault interferes, they must migrate and no disk may be copied."""
    machine = await storm.machine(step)
    can_migrate = storm.deployment.servers[machine].plan.python == sys.executable  # Earlier releases cannot.
    if can_migrate:
        await follow_manual(storm, "cluster", "migration", "set", "--on-host-stop", "migrate")
    await _resume_guests(storm)
    if step.pick(True, False):
        await heal(storm)
    if storm.faults or not can_migrate:  # A guest that cannot migrate is shut down.
        storm.causes.faults.append((Harm.POWER_CUT, [machine], storm.deadline_s))
    await reboot(storm, machine)
    await heal(storm)


async def reboot(storm: Storm, machine: str) -> None:
    """Do what `reboot` does on a machine, and wait until its roles are ready again."""
    async with storm.deployment.in_use[machine]:
        await switch_off(storm, machine)
        await storm.deployment.power_on(machine)
    await machines_return(storm)
    storm.journal.write(f"    {machine} has booted")


async def switch_off(storm: Storm, *machines: str, delays_s: Sequence[float] = (0,)) -> None:
    """Send SIGTERM to `plasma server` as systemd does, and cut each machine's power once it has exited."""

    async def stop(machine: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        process = storm.deployment.servers[machine].process
        was_ready = not storm.deployment.servers[machine].problems()  # A fault may have just restarted it.
        await process.stop_async(BOOT_S)
        outcome = f"{process.name} has stopped with status {process.returncode}"
        storm.journal.write(f"    {outcome}")
        storm.journal.check("healing/stop", outcome if process.returncode and was_ready else "")
        await storm.deployment.power_off([machine])

    storm.journal.write(f"    stopping {', '.join(machines)}")
    await run_all(*map(stop, machines, itertools.cycle(delays_s)))


@operation("PATCH /v1/hosts/{name}", slow=True)
async def repair_placement(storm: Storm, step: Step) -> None:
    """Make a VM prefer a tagged host. Unless a rule holds the VM back, it moves there, but it must never restart."""

    async def elsewhere() -> str:
        return "" if step.vm in (await storm.api.get(f"/v1/hosts/{machine}"))["vms"] else "it has not moved"

    if any(server.plan.python != sys.executable for server in storm.deployment.servers.values()):
        raise NotApplicable("an earlier release cannot repair the placement")
    machine = await storm.machine(step)
    await ensure_running(storm, step.vm)
    await change(storm, f"PATCH /v1/hosts/{machine}", {"tags": [machine]})
    await change(storm, f"PATCH /v1/vms/{step.vm}", {"prefer_hosts": [f"tag:{machine}"]})
    await follow_manual(storm, "cluster", "migration", "set", "--auto-repair", "full")
    storm.journal.write(f"    {step.vm} prefers {machine}: {await storm.persisting(elsewhere) or 'it runs there'}")
    await follow_manual(storm, "cluster", "migration", "set", "--auto-repair", "off")
    await insist(storm, f"PATCH /v1/vms/{step.vm}", {"prefer_hosts": []})
    await heal(storm)


@operation("PATCH /v1/cluster/zones", slow=True, staged=True)
async def assign_zones(storm: Storm, step: Step) -> None:
    """Put two machines with replicas of the VM into one zone. A replica must then be in another zone."""

    async def holders() -> tuple[str, ...]:
        return (await read_replicas(storm.api))[storm.disks[step.vm].uuid].machines

    async def unspread() -> str:
        return f"all replicas of {step.vm} stay in one zone" if set(await holders()) <= set(together) else ""

    await ensure_running(storm, step.vm)
    await heal(storm)
    request, together = "PATCH /v1/cluster/zones", (await storm.read(holders))[:2]
    storm.following |= storm.uuids
    await storm.release_faults()
    if (response := await insist(storm, request, {"zone": "rack", "machines": together})).is_refusal:
        raise NotApplicable(f"refused with {response}")
    try:
        await eventually(storm, "healing/zones", unspread)
    finally:
        await insist(storm, request, {"zone": "", "machines": together})


async def _resume_guests(storm: Storm) -> None:
    for vm in storm.disks:
        if storm.facts[f"vm/{vm}"] == PAUSED:
            await ensure_running(storm, vm)


@operation("POST /v1/pools/{name}/rebalance", "PATCH /v1/cluster/resync-rate", "PATCH /v1/pools/{name}")
async def rebalance(storm: Storm, step: Step) -> None:
    storm.following |= storm.uuids  # The moves may outlast the next audit.
    await change(storm, "POST /v1/pools/default/rebalance")
    if all(server.plan.python == sys.executable for server in storm.deployment.servers.values()):
        await change(storm, "PATCH /v1/cluster/resync-rate", {"bytes_per_s": step.pick(0, 200 << 20)})
        await change(storm, "PATCH /v1/pools/default", {"overcommit": step.pick(3, 4)})


@operation(slow=True)
async def shut_down_cluster(storm: Storm, step: Step) -> None:
    await heal(storm)
    await _resume_guests(storm)
    storm.causes.started |= storm.uuids
    await follow_manual(storm, "cluster", "shutdown", "--yes")
    await follow_manual(storm, "cluster", "start")


@operation(slow=True)
async def ups_shutdown(storm: Storm, step: Step) -> None:
    if not storm.deployment.restart_delay_s:
        raise NotApplicable("an earlier release expects all machines to stop together")
    await heal(storm)
    await _resume_guests(storm)
    await stop_on_ups_signal(storm, step.pick(*UPS_ORDERS.values()))


async def stop_on_ups_signal(storm: Storm, order: UpsOrder) -> None:
    """Stop all hosts of a healthy cluster, and boot them again. Each running guest must shut down, and boot once."""
    hosts = storm.deployment.hosts
    storm.causes.started |= storm.uuids
    storm.consoles.read()
    running = (vm for vm in storm.disks if storm.facts[f"vm/{vm}"] == RUNNING)
    guests = {vm: storm.consoles.guest(storm.disks[vm].uuid) for vm in running}
    before = {vm: (len(guest.boots), guest.shutdowns) for vm, guest in guests.items()}
    stranded = []
    if order.is_switch_dark:
        replicas = await storm.read(lambda: read_replicas(storm.api))
        primaries = {uuid: it.machines[0] for uuid, it in replicas.items() if not storm.deployment.ceph}
        stranded = [vm for vm, guest in guests.items() if primaries.get(storm.disks[vm].uuid) != guest.host]
    async with _dark_switch(storm) if order.is_switch_dark else contextlib.nullcontext():
        await switch_off(storm, *hosts, delays_s=order.delays_s)
    for machine in hosts:
        await storm.deployment.power_on(machine)
    await heal(storm)
    for vm, guest in guests.items():
        boots, was_shut_down = len(guest.boots) - before[vm][0], guest.shutdowns > before[vm][1]
        storm.journal.check("restraint/restart", "" if boots == 1 else f"{vm} booted {boots} times after a UPS signal")
        if vm not in stranded:
            storm.journal.check("restraint/restart-unclean", "" if was_shut_down else f"{vm} was not shut down in time")


@contextlib.asynccontextmanager
async def _dark_switch(storm: Storm) -> AsyncIterator[None]:
    async with unplugged(storm, storm.deployment.hosts) as proof:
        storm.journal.write(f"    {proof}")
        await asyncio.sleep(DARK_S)
        storm.consoles.read()
        storm.consoles.is_isolated = True
        yield
        storm.consoles.read()
        storm.consoles.is_isolated = False


class Outage(NamedTuple):
    """A power cut at the monotonic time ``began_s``, and the ``seconds`` within which each guest wrote again."""

    began_s: float
    proof: str
    seconds: dict[str, float]


@contextlib.asynccontextmanager
async def dead(storm: Storm, machine: str) -> AsyncIterator[Outage]:
    """Cut a machine's power as soon as the cluster says that it may die, and require that all guests continue.

    The caller switches the machine on again.
    """

    async def needed() -> str:
        outlook = await storm.api.get(f"/v1/hosts/{machine}/what-if")
        return "" if outlook["may_die"] else f"{machine} must not die"

    async def stalled() -> str:
        for vm, disk in storm.disks.items():
            if storm.has_written(disk.uuid, since_s):
                outage.seconds.setdefault(vm, storm.consoles.guest(disk.uuid).progress_s - outage.began_s)
        silent = [vm for vm in storm.disks if storm.facts[f"vm/{vm}"] == RUNNING and vm not in outage.seconds]
        return f"{machine} was allowed to die, but without it these VMs are down: {', '.join(silent)}" if silent else ""

    await machines_return(storm)
    if problem := await storm.persisting(needed):
        raise NotApplicable(problem)
    async with storm.deployment.in_use[machine]:
        storm.causes.faults.append((Harm.POWER_CUT, [machine], storm.deadline_s))
        outage = Outage(time.monotonic(), await storm.deployment.power_off([machine]), {})
        storm.journal.write(f"    {outage.proof}")
        since_s = storm.now_s() + 1
        await storm.require("truth/may-die", stalled, local=True)
        yield outage


@operation("POST /v1/hosts/{name}/confirm-dead", slow=True)
async def test_failover(storm: Storm, step: Step) -> None:
    machine = await storm.machine(step)
    async with dead(storm, machine):
        await send(storm, f"POST /v1/hosts/{machine}/confirm-dead", {"reason": "a test", "operator": "storm"})
        await storm.deployment.power_on(machine)


@operation("PATCH /v1/cluster/failover", slow=True)
async def suspend_failover(storm: Storm, step: Step) -> None:
    """Cut the power of the VM's host. The VM must restart elsewhere, but only after failover has been resumed."""

    async def down() -> str:
        return f"{step.vm} does not fail over after the suspension" if guest.host == machine else ""

    await ensure_running(storm, step.vm)
    await heal(storm)
    request, guest = "PATCH /v1/cluster/failover", storm.consoles.guest(storm.disks[step.vm].uuid)
    if (response := await insist(storm, request, {"suspend_for_s": 600.0})).is_refusal:
        raise NotApplicable(f"refused with {response}")
    async with storm.deployment.in_use[machine := guest.host]:
        boots = len(guest.boots)
        storm.causes.faults.append((Harm.POWER_CUT, [machine], storm.deadline_s))
        storm.journal.write(f"    {await storm.deployment.power_off([machine])}")
        await asyncio.sleep(2 * LEASE_S)
        has_moved = len(guest.boots) > boots
        storm.journal.check("truth/suspension", f"{step.vm} failed over during a suspension" if has_moved else "")
        await insist(storm, request, {"suspend_for_s": None})
        await storm.require("healing/failover", down, local=True)
        await storm.deployment.power_on(machine)
    await machines_return(storm)
