"""Compares a healed cluster with the model: its objects, and every byte of its volumes, replicas and snapshots."""

import asyncio
from collections.abc import Collection
from functools import partial

from plasmacloud.guests.scribe import Log, read_log
from plasmacloud.lab.targets.cluster.storm.api import Unavailable
from plasmacloud.lab.targets.cluster.storm.inventory import STOPPED, Replicas, read_facts, read_replicas
from plasmacloud.lab.targets.cluster.storm.model.disks import (
    VOLUMES,
    Span,
    between,
    is_one_moment,
    mismatch,
    missing_writes,
    wrong_sizes,
)
from plasmacloud.lab.targets.cluster.storm.state import RoundFailed, Storm


async def audit_contents(storm: Storm, vms: Collection[str] = ()) -> None:
    """Record every difference as a finding, reading the disks of ``vms`` or of all VMs.

    Raises `RoundFailed` if the model cannot continue from there.
    """
    storm.journal.count("truth")
    for rule, problem in storm.facts.reconcile(await storm.read(lambda: read_facts(storm.api))):
        storm.journal.check(rule, problem)
    if storm.facts.names("vm") != sorted(storm.disks):
        raise RoundFailed
    readers = []
    for vm in vms or storm.disks:
        disk = storm.disks[vm]
        snapshots = disk.snapshots.keys() & storm.facts.names(f"vm/{vm}/snapshot")
        readers += [partial(_audit_volume, storm, vm, volume) for volume in disk.volumes]
        readers += [partial(_audit_snapshot, storm, vm, snapshot) for snapshot in snapshots]
    for problem in filter(None, await asyncio.gather(*map(storm.persisting, readers))):
        storm.journal.check("data/unreadable", problem)
    if any(
        it.round == storm.journal.round and it.rule.startswith("data/") for it in storm.journal.observations.findings
    ):
        raise RoundFailed


async def _audit_volume(storm: Storm, vm: str, name: str) -> str:
    """Judge a volume and its replicas, or return why they cannot be read now."""
    disk, is_stopped = storm.disks[vm], storm.facts[f"vm/{vm}"] == STOPPED
    before = storm.capture(vm)
    replicas = (await read_replicas(storm.api)).get(disk.uuid)
    volume = disk.volumes[name]
    if replicas is None or not replicas.sizes.get(name):
        return f"the {name} volume of {vm} has no replicas" if volume.boots else ""
    content = await download(storm, vm, name)
    machines = () if storm.deployment.ceph else replicas.machines
    files = {machine: _read_replica(storm, machine, replicas, name) for machine in machines}
    if (await read_replicas(storm.api)).get(disk.uuid) != replicas:
        return f"the replicas of {vm} keep changing"
    spans, title = between(before, storm.capture(vm))[name], f"the {name} volume of {vm}"
    log = judge_content(storm, "data/volume", title, name, content, spans)
    if log is not None and volume.promised:
        problem = mismatch(log, volume.promised)
        storm.journal.check("truth/rollback", problem and f"after a successful rollback, {title} {problem}")
    if not is_stopped:
        size = int(storm.facts.get(f"vm/{vm}/disk/{name}", 0))
        storm.journal.check("truth/size", f"{title} has {len(content)} bytes, not {size}" * (len(content) != size))
        volume.sizes = {size}
    for machine, file in files.items():
        replica = f"the in-sync replica of {title} on {machine}"
        if judge_content(storm, "data/replica", replica, name, file, spans) is not None and len(file) != len(content):
            storm.journal.check("data/replica-size", f"{replica} has {len(file)} bytes instead of {len(content)}")
    if log is not None:
        volume.current = {span for span in volume.allowed if span.includes(log)} or volume.current
    volume.rollbacks, volume.promised = set(), set()
    return ""


async def _audit_snapshot(storm: Storm, vm: str, snapshot: str) -> str:
    capture, logs = storm.disks[vm].snapshots[snapshot], {}
    for name, spans in capture.items():
        title = f"the {name} volume in the snapshot {snapshot} of {vm}"
        content = await download(storm, vm, name, snapshot)
        problem = wrong_sizes({name: storm.disks[vm].snapshot_sizes[snapshot][name]}, {name: len(content)})
        storm.journal.check("data/snapshot-size", problem and f"in the snapshot {snapshot} of {vm}, {problem}")
        if (log := judge_content(storm, "data/snapshot", title, name, content, spans)) is not None:
            logs[name], capture[name] = log, {Span(log, log)}  # From now on it must never change.
    mixed = f"the volumes in the snapshot {snapshot} of {vm} are from different moments"
    storm.journal.check("data/mixed-moments", "" if is_one_moment(logs) else mixed)
    return ""


def judge_content(storm: Storm, rule: str, title: str, volume: str, content: bytes, spans: set[Span]) -> Log | None:
    """Return the log in a volume's content if the model allows it. Otherwise record a finding."""
    try:
        log = read_log(VOLUMES.index(volume), content, storm.boot_sector)
    except ValueError as error:
        storm.journal.check(f"{rule}-damaged", f"{title} is damaged: {error}")
        return None
    problem = mismatch(log, spans)
    if rule == "data/volume":
        storm.journal.observations.lost += missing_writes(log, spans)
    storm.journal.check("leftovers/inherited-data" if spans == {Span()} else rule, problem and f"{title} {problem}")
    return None if problem else log


async def download(storm: Storm, vm: str, volume: str, snapshot: str = "", *, at: str = "") -> bytes:
    """Return the content of a volume. Raises `Unavailable`."""
    path = f"/v1/vms/{vm}/disks/{volume}/content?snapshot={snapshot}"
    response = await storm.api.send("GET", path, to=at)
    if not response.is_complete:
        raise Unavailable(f"GET {path}: {response}")
    return response.body


def _read_replica(storm: Storm, machine: str, replicas: Replicas, volume: str) -> bytes:
    """Return the content of a replica's file between two of the guest's writes. A missing file is empty."""
    file = storm.deployment.visible_pool(machine) / replicas.file(volume)
    try:
        content = file.read_bytes()
        is_stable = content == file.read_bytes()
    except FileNotFoundError:
        return b""
    if not is_stable:
        raise Unavailable(f"{file} changes during every read")
    return content
