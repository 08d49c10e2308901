"""The steps of each VM trial: let the guests write, inject a host fault, wait for recovery, and undo the fault."""

import random
import time

from plasmacloud.base.waiting import Polling
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault
from plasmacloud.lab.targets.vmc.rig import VmRig
from plasmacloud.lab.targets.vmc.unfenced_canary import start_second_copy
from plasmacloud.verify.events import CaughtUp, ServiceResumed, TrialBegan, WindowClosed

SECOND_COPY = "second-copy"
"""The plan option that starts an unfenced second instance of each VM, for the lab's self-test."""
AFTERMATH_TICKS = 10
_BACK_S = 60.0
_POLL_S = 0.2
LASTS_S = "lasts_s"
"""The plan option for a minimum duration."""


async def drive(rig: VmRig, fault: HostFault) -> None:
    """Run all trials, and more until the plan's `LASTS_S` have passed.

    Raises `WaitTimeout` if the hosts do not recover enough to start the next trial.
    """
    await rig.start_all()
    with_leader = draw(rig.plan)
    await fault.prepare(rig)
    ends_s, number = time.monotonic() + float(rig.plan.options.get(LASTS_S, 0)), 0
    while number < rig.plan.trials or time.monotonic() < ends_s:
        number = rig.progress.trial = number + 1
        leader_too = number in with_leader if number <= rig.plan.trials else number % 5 < 2
        await _trial(rig, fault, number, leader_too=leader_too)
    rig.trial = 0
    rig.doing("finishing")


def draw(plan: ScenarioPlan) -> frozenset[int]:
    """Return the trials in which the failed host also leads the store: two in five, at least one, but not all."""
    trials = range(1, plan.trials + 1)
    count = min(max(1, round(0.4 * plan.trials)), max(1, plan.trials - 1))
    return frozenset(random.Random(plan.seed).sample(trials, count))


async def _trial(rig: VmRig, fault: HostFault, number: int, *, leader_too: bool) -> None:
    await rig.all_alive()
    await fault.arrange(rig)
    await rig.all_settled()
    victim = await _choose(rig, number)
    elsewhere = next(host for host in names.HOSTS if host != victim)
    rig.trial = rig.workload.trial = number
    leader = await rig.move_store_leader(victim if leader_too else elsewhere)
    rig.record(TrialBegan, leader=leader, leader_member=names.HOSTS.index(leader) + 1, term=number)
    rig.doing("guests are writing")
    await rig.ticks(rig.plan.min_traffic)
    if leader_too:
        # The leadership may have moved meanwhile, and a transfer to a stalled member is abandoned.
        async for _ in Polling(rig.plan.allowing_stalls(0.0), _POLL_S):
            if await rig.move_store_leader(victim) == victim:
                break
    before = await rig.situation(victim, *(host for host in names.HOSTS if fault.hits_all and host != victim))
    hit = rig.victim_vms

    rig.doing(f"{victim}: {fault.name}")
    at_ns = await fault.inject(rig)
    ok = await fault.is_over(rig, before)
    rig.record(ServiceResumed, ok=ok, waited_ms=(time.monotonic_ns() - at_ns) / 1e6)
    copies = [await start_second_copy(rig, vm) for vm in hit] if rig.plan.options.get(SECOND_COPY) else []
    await rig.ticks(AFTERMATH_TICKS)
    for vm in rig.vms:
        rig.workload.keep_disk(vm, rig.directory / names.disk_file(number, vm))
    rig.record(WindowClosed)
    for copy in copies:
        copy.kill()
    await rig.inspect_disks()
    rig.workload.file_ticks(hit)
    rig.recorder.flush()

    rig.doing(f"restoring {victim}")
    began_ns = time.monotonic_ns()
    await fault.undo(rig)
    await rig.all_members(timeout=_BACK_S)
    await rig.all_alive(timeout=_BACK_S)
    await rig.all_settled(timeout=_BACK_S)
    rig.record(CaughtUp, ok=True, revision=number, waited_ms=(time.monotonic_ns() - began_ns) / 1e6)
    await rig.all_roles_ready()
    async for _ in Polling(rig.plan.allowing_stalls(0.0), _POLL_S):  # The source of a migration may still be exiting.
        if len(rig.hosts.guests()) <= len(rig.vms):
            break
    rig.record_processes()
    rig.record_ends()
    await rig.finish_trial()


async def _choose(rig: VmRig, number: int) -> str:
    """Choose the host to fail among those with a VM. Odd trials prefer the active controller's host."""
    hosts = sorted({rig.host_of(vm) for vm in rig.vms})
    controller = await rig.controller()
    if number % 2 and controller in hosts:
        return controller
    others = [host for host in hosts if host != controller] or hosts
    return others[number % len(others)]
