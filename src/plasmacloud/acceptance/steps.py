"""Carries out the plan. Each migration and each fault is a trial, after which all replicas are inspected."""

import asyncio
import contextlib
import time

from plasmacloud.acceptance.backup import check_backup
from plasmacloud.acceptance.power_cut import cut_power
from plasmacloud.acceptance.rig import AcceptanceRig
from plasmacloud.acceptance.speed import measure_speed
from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import PlasmaError, StorageError
from plasmacloud.cluster.acceptance.messages import ROUTES, FaultKind, FaultRequest
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.guests.linux.recipes import SERVICE_PORT
from plasmacloud.lab.targets.cluster.acceptance.observations import CLIENT, Step
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.observations import ClusterState, VmBefore
from plasmacloud.verify.events import (
    CaughtUp,
    FaultInjected,
    FaultProof,
    Observed,
    ServiceResumed,
    TrialBegan,
    WindowClosed,
)


async def run_steps(rig: AcceptanceRig) -> None:
    """Take all steps. Raises `WaitTimeout` if the cluster does not recover, and `PlasmaError` if the test must stop."""
    try:
        await rig.start()
        for machine, steps in rig.agreed.steps.items():
            for step in steps:
                await _place_guest(rig, machine, step)
                await (_trial(rig, machine, step) if step.is_trial else measure_speed(rig, machine))
        if rig.agreed.tests_backup:
            await check_backup(rig)
        elif not rig.trial:
            await rig.inspect()
    except asyncio.CancelledError:
        rig.is_interrupted = True
        raise
    except OSError as error:
        raise StorageError(f"the test cannot use its files: {error}") from error


async def _place_guest(rig: AcceptanceRig, machine: str, step: Step) -> None:
    """Put the guest and its primary replica on the machine, which is the hardest case. A migration starts elsewhere."""
    rig.workload.trial = 0
    if step is Step.MIGRATION:
        if rig.owner.host == machine:
            await rig.move_guest("")
    elif machine in rig.workload.places:
        pool = rig.site.cloud.current().inventory.pools.get(rig.options.pool)
        if pool is None or "local-disk" not in pool.unsupported:  # Ceph places its own replicas.
            await rig.move_guest(machine, with_disk=True)
            await rig.until("the disk has moved", lambda: rig.why_unsettled(rig.project.guest))
        await rig.move_guest(machine)  # A disk that kept following the guest would lengthen the measured outage.
    await rig.settle()


async def _trial(rig: AcceptanceRig, machine: str, step: Step) -> None:
    guest = rig.project.guest
    rig.trial = rig.progress.trial = rig.workload.trial = rig.trial + 1
    rig.record(TrialBegan, leader="", leader_member=0, term=0)
    await rig.commits()
    if step.is_fault:
        await rig.wait_until_safe(machine)
    owner, last = rig.owner, rig.workload.newest[guest]
    before = {guest: VmBefore(owner.host, owner.generation, last.boot, last.counter)}
    hit = machine if step.is_fault else owner.host
    rig.recorder.append(
        names.SITUATIONS, ClusterState(rig.trial, time.monotonic_ns(), time.time_ns(), hit, "", "", before)
    )
    rig.workload.longest_gap_ns = 0
    match step:
        case Step.MIGRATION:
            began_ns = await _migrate(rig, machine)
        case Step.POWER_CUT:
            began_ns = await cut_power(rig, machine)
        case _:
            began_ns = await _inject(rig, machine, FaultKind(step))
    await rig.settle()
    gap_s, host = rig.workload.longest_gap_ns / 1e9, rig.owner.host
    rig.record(ServiceResumed, at_ns=max(began_ns, rig.workload.gap_ended_ns), ok=True, waited_ms=gap_s * 1e3)
    rig.record(WindowClosed)
    rig.record(
        CaughtUp, ok=True, revision=rig.workload.newest[guest].counter, waited_ms=(time.monotonic_ns() - began_ns) / 1e6
    )
    outcome = "kept running" if rig.workload.newest[guest].boot == last.boot else "restarted"
    rig.say(f"{machine}: the guest {outcome} on {host}, and made no commit for {gap_s:.1f} s")
    reply = await rig.ask_guest(guest, f"ports/{SERVICE_PORT}", b"\n", b"COMMIT", rig.options.within_s)
    text = f"trial {rig.trial}: the guest on {host} {'answers' if reply else 'does not answer'} over its network"
    rig.record(Observed, what=CLIENT, ok=reply is not None, text=text)
    await rig.inspect()
    rig.save_commits()


async def _migrate(rig: AcceptanceRig, machine: str) -> int:
    source = rig.owner.host
    rig.say(f"{machine}: migration from {source}")
    began_ns = rig.record(FaultInjected, fault=Step.MIGRATION.value, nodes=(machine,)).at_ns
    await rig.move_guest(machine)
    evidence = f"the store has moved the guest from {source} to {machine}"
    rig.record(FaultProof, fault=Step.MIGRATION.value, landed=source != machine, evidence=evidence)
    return began_ns


async def _inject(rig: AcceptanceRig, machine: str, kind: FaultKind) -> int:
    """Have a machine apply a fault to itself, wait until it has ended, and return when it began."""
    members, hold_s = rig.members, rig.options.hold_s
    ports = tuple({parse_address(place.address).port for place in rig.workload.places.values()})
    request = FaultRequest(
        id=f"{rig.project.name}-{rig.trial}", machine=machine, kind=kind, duration_s=hold_s, console_ports=ports
    )
    offset_ns = await members.clock_offset_ns(machine)
    rig.say(f"{machine}: {kind} for {hold_s:g} s")
    rig.doing(f"waiting for {machine} to return")
    rig.faulted, rig.is_cut_off = machine, kind is FaultKind.PARTITION and machine == rig.machine.name
    began_ns = time.monotonic_ns()
    with contextlib.suppress(HttpFailed):  # The fault can overtake the response. Its proof shows whether it happened.
        await members.client.send("POST", f"{members.urls[machine]}{ROUTES}/fault", request, timeout_s=60.0)
    try:
        outcome = (await members.wait_until_back(machine, hold_s + rig.options.rejoin_s)).last_fault
        if outcome is None or outcome.id != request.id:
            raise PlasmaError(f"{machine} has no proof of its {kind}")
        began_ns = outcome.began_ns + offset_ns
    finally:  # The evidence must show the fault even if the machine never returns to tell its exact time.
        rig.record(FaultInjected, at_ns=began_ns, fault=kind.value, nodes=(machine,))
    rig.record(FaultProof, fault=kind.value, landed=outcome.landed, evidence=outcome.evidence)
    if not outcome.landed:
        raise PlasmaError(f"the {kind} of {machine} did not take effect: {outcome.evidence}")
    return began_ns
