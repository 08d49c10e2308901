"""The steps of each zone trial: wait until any zone may die, inject the fault, wait for recovery, and undo it."""

import time

from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.rig import START_S
from plasmacloud.lab.targets.vmc.steps import AFTERMATH_TICKS
from plasmacloud.lab.targets.vmc.zones.faults import ZoneFault
from plasmacloud.lab.targets.vmc.zones.sites import OBSERVATIONS, ROOM_A, ROOM_B, ZONES, ZoneRig, ZonesSeen
from plasmacloud.verify.events import CaughtUp, ServiceResumed, TrialBegan, WindowClosed


async def drive(rig: ZoneRig, fault: ZoneFault) -> None:
    """Run all trials. Raises `WaitTimeout` if the cluster does not become tolerant of a zone's loss again."""
    await rig.start_all()
    await fault.prepare(rig)
    for number in range(1, rig.plan.trials + 1):
        rig.progress.trial = number
        await _put_a_vm_on_each_host(rig)
        await fault.arrange(rig)
        await _until_any_zone_may_die(rig)
        await _trial(rig, fault, number)
    await _until_any_zone_may_die(rig)

    async def a_room_leads() -> bool:
        return await rig.store_leader() != names.WITNESS

    await rig.poll(a_room_leads, timeout=START_S, what="the store's leadership has left the witness")
    rig.trial = 0
    rig.doing("finishing")


async def _put_a_vm_on_each_host(rig: ZoneRig) -> None:
    for host in names.HOSTS:
        hosts = [rig.host_of(vm) for vm in rig.vms]
        if host not in hosts:
            await _migrate(rig, rig.vms[hosts.index(max(hosts, key=hosts.count))], host)
    await rig.all_settled()


async def _migrate(rig: ZoneRig, vm: str, host: str) -> None:
    rig.note(await rig.plasma("vm", "migrate", vm, "--to", host))
    await rig.until(lambda: rig.host_of(vm) == host, what=f"{vm} has moved to {host}")


async def _until_any_zone_may_die(rig: ZoneRig) -> None:
    async def is_tolerant() -> bool:
        return set(await rig.dispensable_zones(names.CLIENT)) == ZONES.keys()

    rig.doing("waiting until any one zone may die")
    await rig.until(
        lambda: all(sorted(zones) == [ROOM_A, ROOM_B] for zones in rig.replica_zones().values()),
        what="every disk has one in-sync replica in each room",
    )
    await rig.poll(is_tolerant, timeout=START_S, what="the cluster says that any one zone may die")


async def _trial(rig: ZoneRig, fault: ZoneFault, number: int) -> None:
    zone, leading_zone = fault.choose(number)
    leader = ZONES[leading_zone][0]

    async def leads() -> bool:
        return await rig.move_store_leader(leader) == leader

    rig.trial = rig.workload.trial = number
    await rig.poll(leads, timeout=START_S, what=f"{leader} leads the store")
    rig.record(TrialBegan, leader=leader, leader_member=rig.hosts.layout.members.index(leader) + 1, term=number)
    rig.doing("guests are writing")
    await rig.ticks(rig.plan.min_traffic)
    replica_zones, delayed_frames = rig.replica_zones(), await rig.delayed_frames()
    await rig.poll(leads, timeout=START_S, what=f"{leader} still leads the store")
    before = await rig.situation(*ZONES[zone])
    hit = rig.victim_vms

    rig.doing(f"{zone}: {fault.name}")
    at_ns = await fault.inject(rig)
    recovered = await fault.is_over(rig, before)
    rig.record(ServiceResumed, ok=recovered, waited_ms=(time.monotonic_ns() - at_ns) / 1e6)
    await rig.ticks(AFTERMATH_TICKS)
    for vm, was in before.vms.items():
        rig.keep_console(vm, was.host)
        rig.workload.keep_disk(vm, rig.directory / names.disk_file(number, vm))
    rig.record(WindowClosed)
    rig.workload.file_ticks(hit or rig.vms)
    dispensable = await rig.dispensable_zones(ZONES[ROOM_B if zone == ROOM_A else ROOM_A][0])
    rig.recorder.append(OBSERVATIONS, ZonesSeen(number, replica_zones, dispensable, delayed_frames))
    rig.recorder.flush()

    rig.doing(f"restoring {zone}")
    began_ns = time.monotonic_ns()
    await fault.undo(rig)
    await rig.all_members()
    await rig.all_alive()
    await rig.all_settled()
    rig.record(CaughtUp, ok=True, revision=number, waited_ms=(time.monotonic_ns() - began_ns) / 1e6)
    await rig.all_roles_ready()
    rig.record_processes()
    rig.record_ends()
