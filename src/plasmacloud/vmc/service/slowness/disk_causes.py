"""Finds out why a guest's disk is slower than usual. Pure.

A guest that commits in a loop waits for its disk nearly all the time, even on the best drive. So only the latency above
the usual one, or above that of another replica's drive, counts as lost. A write needs every replica, so the busiest
drive explains the wait, and the rest was spent in the network and in the storage servers.
"""

import dataclasses
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.base.units import format_size
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.vmc.model.drive_load import DriveUse
from plasmacloud.vmc.service.slowness.causes import DOMINANT, Remedy, cause, reduced, setting
from plasmacloud.vmc.service.slowness.evidence import Cause, CauseKind, Drive, Evidence
from plasmacloud.vmc.service.visibility import sees_vm

_USUAL_S: Final = (0.0005, 0.0025)
"""The bounds of the usual latency. The upper one applies without a history, and to a disk that has always been slow."""
_UNUSUAL_FACTOR: Final = 2.0
_STALLED_S: Final = 2.0
_SYNC_BYTES: Final = 32 << 10
"""The load of one sync, as a size of data."""
_HEAVY: Final = 4 << 20
"""No working drive is slowed down by less load per second than this."""
_OUTLIER_FACTOR: Final = 3.0
_WORK: Final = {CauseKind.RESYNC: "a resync", CauseKind.BACKUP: "a backup or copy", CauseKind.SCRUB: "a scrub"}


class _User(NamedTuple):
    """One source of a drive's load. The figures are per second."""

    load: float
    size_bytes: float
    kind: CauseKind
    vm: str


def milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:.{0 if seconds >= 0.01 else 1}f} ms"


def describe_drive(drive: Drive) -> str:
    return f"the drive {f'{drive.path} ' if drive.path else ''}of {drive.host or drive.server}"


def busy_share(drive: Drive, evidence: Evidence) -> float | None:
    """Return the share of the time in which the guest waited for a drive, if that was measured."""
    if not drive.seconds or evidence.usage.waits.disk is None:
        return None
    return min(evidence.usage.waits.disk, drive.users[evidence.vm].busy_s / drive.seconds)


def with_throttled_bursts(evidence: Evidence) -> Evidence:
    """Move the disk wait that the drives do not explain to the limit, if the limit can account for it.

    The host sees only averages, and a guest that works in bursts waits for its limit while its average is far below it.
    """
    usage, limits, waits = evidence.usage, evidence.limits, evidence.usage.waits
    pairs = (usage.disk_requests_per_s, limits.disk_iops), (usage.disk_bytes_per_s, limits.disk_bytes_per_s)
    at_limit = max(((use or 0.0) / limit for use, limit in pairs if limit), default=0.0)
    in_drives = max((busy_share(drive, evidence) or 0.0 for drive in evidence.drives), default=0.0)
    rest = (waits.disk or 0.0) - in_drives
    is_unusual = (usage.disk_latency_s or 0.0) >= _UNUSUAL_FACTOR * _usual_s(evidence)
    if not (is_unusual and in_drives < rest <= 2 * at_limit):
        return evidence
    waits = replace(waits, disk=in_drives, disk_limit=min(1.0, (waits.disk_limit or 0.0) + rest))
    return dataclasses.replace(evidence, usage=replace(usage, waits=waits))


def _usual_s(evidence: Evidence) -> float:
    return min(max(evidence.usual_latency_s or _USUAL_S[1], _USUAL_S[0]), _USUAL_S[1])


def disk_cause(evidence: Evidence, actor: Actor) -> Cause | None:
    """Return the cause of an unusual wait for the disk, if there is one."""
    usage, drives = evidence.usage, evidence.drives
    for drive in (each for each in drives if each.stalled_s >= _STALLED_S):  # QEMU counts only finished requests.
        says = f"It waits for {describe_drive(drive)}, which has not answered for {drive.stalled_s:.0f} s."
        return cause(CauseKind.SLOW_DRIVE, 1.0, says, drive.server, _replacement(drive, actor))
    usual_s = _usual_s(evidence)
    if not usage.waits.disk or (usage.disk_latency_s or 0.0) < _UNUSUAL_FACTOR * usual_s:
        return _shared_drive_cause(evidence, actor)
    assert usage.disk_latency_s is not None
    lost = usage.waits.disk * (1 - usual_s / usage.disk_latency_s)
    shares = [(busy_share(drive, evidence) or 0.0, drive) for drive in drives if drive.seconds]
    busiest = max((share for share, _ in shares), default=0.0)
    if busiest >= lost / 2:
        return _drive_cause(evidence, [drive for share, drive in shares if share >= busiest / 2], lost, actor)
    lost -= (usage.waits.cpu or 0.0) + (usage.waits.cpu_limit or 0.0)  # QEMU's own delays are part of its latency.
    says = f"It waited for its disk, which took {milliseconds(usage.disk_latency_s)} per request"
    if evidence.backend:
        remedy = Remedy(f"Check {evidence.backend} and the network to it.")
        return cause(CauseKind.STORAGE, lost, f"{says} in {evidence.backend}.", "", remedy)
    if not drives or len(shares) < len(drives):
        remedy = Remedy("Check that all storage servers run, and are up to date.", "plasma status")
        return cause(CauseKind.STORAGE, lost, f"{says}; not all of its drives were measured.", "", remedy)
    if user := max(filter(None, (_heavy_user(drive, evidence.vm) for drive in drives)), default=None):
        return _user_cause(evidence, user, lost, "It waited for its storage servers", actor)
    remedy = Remedy("Check the links and the load of its storage servers.", "plasma doctor", _is_operator(actor))
    says += ". The drives were fast, so the time went into the network or the storage servers."
    return cause(CauseKind.STORAGE_PATH, lost, says, "", remedy)


def _shared_drive_cause(evidence: Evidence, actor: Actor) -> Cause | None:
    """Return the user that makes one replica's drive much slower than another's, however usual that has become."""
    drives = [each for each in evidence.drives if _sync_s(each, evidence.vm)]
    if not drives:
        return None
    fastest, slowest = (choose(drives, key=lambda each: _sync_s(each, evidence.vm)) for choose in (min, max))
    if _sync_s(slowest, evidence.vm) < _OUTLIER_FACTOR * _sync_s(fastest, evidence.vm):
        return None
    user = _heavy_user(slowest, evidence.vm)
    if user is None or user.kind is CauseKind.OWN_LOAD or _is_outlier(slowest, evidence):
        return None
    lost = (busy_share(slowest, evidence) or 0.0) - (busy_share(fastest, evidence) or 0.0)
    return _user_cause(evidence, user, lost, f"It waited for {describe_drive(slowest)}", actor)


def _drive_cause(evidence: Evidence, suspects: list[Drive], lost: float, actor: Actor) -> Cause:
    vm = evidence.vm
    loaded = [(user, it) for it in suspects if (user := _heavy_user(it, vm)) and not _is_outlier(it, evidence)]
    if loaded:
        user, drive = max(loaded, key=lambda pair: pair[0])
        return _user_cause(evidence, user, lost, f"It waited for {describe_drive(drive)}", actor)
    drive = max(suspects, key=lambda each: each.users[vm].busy_s / each.seconds)
    says, use = f"It waited for {describe_drive(drive)}", drive.users[vm]
    if _load(drive) >= _HEAVY and not _is_outlier(drive, evidence):
        remedy = Remedy("Add drives or servers, and spread the disks over them.", "plasma pool rebalance")
        remedy = remedy._replace(command=f"{remedy.command} {evidence.pool}", is_allowed=_is_operator(actor))
        return cause(CauseKind.DISK_NEIGHBOUR, lost, f"{says}, which many VMs keep busy.", "", remedy)
    says += f", which is slow{f': a sync takes {milliseconds(use.sync_s / use.syncs)}' if use.syncs else ''}."
    if len(suspects) == len(evidence.drives) > 1:
        remedy = Remedy("The drives of its other replicas are about as slow, so it needs a faster class of drives.")
        return cause(CauseKind.SLOW_DRIVE, lost, says, drive.server, remedy)
    return cause(CauseKind.SLOW_DRIVE, lost, says, drive.server, _replacement(drive, actor))


def _user_cause(evidence: Evidence, user: _User, lost: float, says: str, actor: Actor) -> Cause:
    if user.kind is CauseKind.OWN_LOAD:
        remedy = Remedy("Only less I/O or faster storage helps.")
        says += f", which its own {format_size(int(user.size_bytes))}/s keep busy."
        return cause(user.kind, lost, says, user.vm, remedy)
    name = user.vm if sees_vm(actor, user.vm) else ""
    who = f"{_WORK[user.kind]} of {name or 'another VM'}" if user.kind in _WORK else name or "another VM"
    says += f", which {who} keeps busy{f' with {format_size(int(user.size_bytes))}/s' if name else ''}."
    mibps = max(1, round(reduced(user.size_bytes, lost) / 2**20))
    flag = f"--disk-mibps {mibps}"
    if user.size_bytes < user.load / 2:
        flag = f"--disk-iops {max(10, round(reduced((user.load - user.size_bytes) / _SYNC_BYTES, lost)))}"
    remedies = {
        CauseKind.DISK_NEIGHBOUR: setting(actor, f"Limit {user.vm}.", user.vm, flag),
        CauseKind.RESYNC: Remedy(
            "Wait for the resync, or slow down all resyncs until you run the command with --reset. "
            "Disks then take longer to become redundant.",
            f"plasma pool resync-rate {mibps}MiB",
            actor.may_in("cluster.admin", EVERYWHERE),
        ),
        CauseKind.BACKUP: Remedy(
            "Wait for the task, or schedule it for a quieter time.", "plasma task list", bool(name)
        ),
        CauseKind.SCRUB: Remedy(
            "Wait for the scrub, or stop it.", f"plasma pool scrub {evidence.pool} --cancel", _is_operator(actor)
        ),
    }
    return cause(user.kind, lost, says, name, remedies[user.kind])


def _replacement(drive: Drive, actor: Actor) -> Remedy:
    if drive.path:
        command = f"plasma pool drive drain {drive.server} {drive.path}"
        return Remedy("Move the data off that drive, and check the drive.", command, _is_operator(actor))
    advice = "Move the VMs and disks off that machine, and check its drive."
    return Remedy(advice, f"plasma host drain {drive.host}" if drive.host else "", _is_operator(actor))


def _is_operator(actor: Actor) -> bool:
    return actor.may_in("cluster.change", EVERYWHERE)


def _users(drive: Drive, own: str = "") -> Iterator[_User]:
    for vm, use in drive.users.items():
        guest = CauseKind.OWN_LOAD if vm == own else CauseKind.DISK_NEIGHBOUR
        sizes = {CauseKind.RESYNC: use.resync_bytes, CauseKind.BACKUP: use.backup_bytes}
        for kind, size_bytes in (sizes | {CauseKind.SCRUB: use.scrub_bytes, guest: use.guest_bytes}).items():
            load = size_bytes + (_SYNC_BYTES * use.syncs if kind is guest else 0)
            yield _User(load / drive.seconds, size_bytes / drive.seconds, kind, vm)


def _sync_s(drive: Drive, vm: str) -> float:
    """Return the average time of a VM's syncs on a drive, or 0 if none was measured."""
    use = drive.users.get(vm, DriveUse())
    return use.sync_s / use.syncs if use.syncs and drive.seconds else 0.0


def _load(drive: Drive) -> float:
    return sum(user.load for user in _users(drive))


def _heavy_user(drive: Drive, vm: str) -> _User | None:
    """Return the user that dominates a drive. The VM's own syncs do not count, since it waits for each of them."""
    users = [it._replace(load=it.size_bytes) if it.kind is CauseKind.OWN_LOAD else it for it in _users(drive, vm)]
    user = max(users)
    return user if user.load >= max(_HEAVY, DOMINANT * sum(each.load for each in users)) else None


def _is_outlier(drive: Drive, evidence: Evidence) -> bool:
    """Return whether the drive of another replica is much faster although its guests alone load it as much.

    Background work does not count there: the source of a resync only reads, while its target writes.
    """

    def guest_load(of: Drive) -> float:
        return sum(user.load for user in _users(of) if user.kind not in _WORK)

    own_s = _sync_s(drive, evidence.vm)
    faster = (it for it in evidence.drives if 0 < _OUTLIER_FACTOR * _sync_s(it, evidence.vm) < own_s)
    return any(guest_load(it) >= 0.8 * _load(drive) for it in faster)
