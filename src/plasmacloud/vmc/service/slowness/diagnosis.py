"""Decides why a VM is slow. Pure. Every interface shows this one answer, which is made for one caller."""

from collections.abc import Iterator

from plasmacloud.identity.actor import Actor
from plasmacloud.vmc.service.slowness.causes import NOTICEABLE, host_causes, limit_causes
from plasmacloud.vmc.service.slowness.disk_causes import (
    busy_share,
    describe_drive,
    disk_cause,
    milliseconds,
    with_throttled_bursts,
)
from plasmacloud.vmc.service.slowness.evidence import Diagnosis, Evidence, Outcome, WaitLine


def diagnose(evidence: Evidence, actor: Actor) -> Diagnosis:
    """Return what a guest has waited for, and what helps. It names only the VMs that ``actor`` may see."""
    vm, seconds = evidence.vm, evidence.usage.seconds
    if evidence.state not in ("running", "migrating"):
        says = f"{vm} is not running: its state is {evidence.state}. See `plasma vm show {vm}`."
        return Diagnosis(vm=vm, outcome=Outcome.NOT_RUNNING, says=says)
    evidence = with_throttled_bursts(evidence)
    found = (*limit_causes(evidence, actor), *host_causes(evidence, actor), disk_cause(evidence, actor))
    causes = sorted((it for it in found if it and it.share >= NOTICEABLE), key=lambda it: -it.share)
    if causes:
        outcome, says = Outcome.SLOW, f"{vm} is slow."
    elif gap := _gap(evidence):
        outcome, says = Outcome.NOT_MEASURED, f"Not measured: {gap}."
    else:
        resources = "a CPU, its disk or memory"
        if evidence.usage.waits.network is not None:
            resources = "a CPU, its disk, memory or its NIC"
        outcome, says = Outcome.NOT_SLOW, f"{vm} has not waited unusually long for {resources}."
    return Diagnosis(vm=vm, outcome=outcome, says=says, seconds=seconds, causes=causes, waits=list(_lines(evidence)))


def _gap(evidence: Evidence) -> str:
    """Say which missing measurement could hide a cause, if any."""
    vm, host, waits = evidence.vm, evidence.host, evidence.usage.waits
    if not evidence.usage.seconds:
        return f"{host} does not answer, or has watched {vm} for only a few seconds"
    if waits.cpu is None and waits.disk is None and waits.memory is None:
        return f"{host} runs a release that does not measure waits"
    gaps = {
        f"the kernel of {host} does not count the wait for a CPU": waits.cpu is None,
        f"the QEMU of {vm} does not answer, or its hardware version is older than 3": waits.disk is None,
        f"{vm} uses swap, but the kernel of {host} does not count the wait for it": waits.memory is None,
        f"the location of the disk of {vm} is unknown": not (evidence.drives or evidence.backend),
    }
    for drive in evidence.drives:
        gaps[f"the storage server {drive.server} does not answer, or runs an older release"] = not drive.seconds
    return "; ".join(text for text, applies in gaps.items() if applies)


def _lines(evidence: Evidence) -> Iterator[WaitLine]:
    usage, waits, limits = evidence.usage, evidence.usage.waits, evidence.limits
    yield WaitLine("CPU", waits.cpu, "" if usage.cpu_cores is None else f"uses {usage.cpu_cores:.2f} cores")
    if limits.cpus:
        yield WaitLine("CPU limit", waits.cpu_limit)
    requests = "" if usage.disk_requests_per_s is None else f"{usage.disk_requests_per_s:.0f} requests/s"
    if usage.disk_latency_s is not None:
        usual = f", usually {milliseconds(evidence.usual_latency_s)}" if evidence.usual_latency_s else ""
        requests += f" of {milliseconds(usage.disk_latency_s)}{usual}"
    yield WaitLine("disk", waits.disk, requests)
    if limits.disk_iops or limits.disk_bytes_per_s:
        yield WaitLine("disk limit", waits.disk_limit)
    shares = [busy_share(drive, evidence) for drive in evidence.drives]
    for drive, share in zip(evidence.drives, shares, strict=True):
        use = drive.users.get(evidence.vm)
        syncs = f"{milliseconds(use.sync_s / use.syncs)} per sync" if use and use.syncs else ""
        yield WaitLine(f"disk: {describe_drive(drive).removeprefix('the ')}", share, syncs)
    measured, rest = [share for share in shares if share is not None], None
    if waits.disk is not None and shares and len(measured) == len(shares):
        rest = waits.disk - max(measured)
    yield WaitLine("disk: network and servers", rest)
    yield WaitLine("swapped memory", waits.memory)
    yield WaitLine("NIC", waits.network)
    if limits.nic_bytes_per_s:
        yield WaitLine("NIC limit", waits.network_limit)
