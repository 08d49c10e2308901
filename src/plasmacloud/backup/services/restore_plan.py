"""Decides what the restore of a VM does: which backup it reads, and which disks it replaces and keeps. No I/O."""

import itertools
from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, datetime
from typing import Final, Literal

import msgspec

from plasmacloud.backup.catalog.vm_backups import Located, VmBackups
from plasmacloud.backup.restore import by_preference
from plasmacloud.base.errors import ConfigError
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.devices import CD_PREFIX, ROOT_DISK
from plasmacloud.vmc.model.storage_records import ROOT
from plasmacloud.vmc.service.vms import check_name

LATEST: Final = "latest"
"""In place of a backup's name, this selects the newest verified one."""

RESTORED: Final = "restored"

Mode = Literal["new-vm", "in-place", "new-disk"]


class NoSuchBackup(ConfigError):
    """No backup matches a request."""


class RestoreRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What to restore. By default, the backup becomes the new VM ``name`` in ``pool``, which default to the original's.

    ``in_place`` overwrites the stopped VM's disks instead, or only ``disk``. Without ``in_place``, a copy of ``disk``
    is added to the existing VM ``name`` as ``disk_name``, whose default gets a number if it is in use.
    ``destination`` admits only the backups there.
    With ``trust_disk``, a restore in place does not read the unchanged blocks to find damage.
    With ``live``, the VM starts at once, and its data follows in the background.
    A restore in place keeps the overwritten data in a snapshot for a day, unless ``no_undo`` is set.
    """

    name: str = ""
    pool: str = ""
    start: bool = False
    in_place: bool = False
    disk: str = ""
    disk_name: str = RESTORED
    destination: str = ""
    trust_disk: bool = False
    live: bool = False
    no_undo: bool = False

    @property
    def mode(self) -> Mode:
        return "in-place" if self.in_place else "new-disk" if self.disk else "new-vm"

    def target(self, vm: str) -> str:
        """Return the VM that is created or changed. Raises `PlasmaError` if the request contradicts itself."""
        if self.in_place and (self.name or self.pool):
            raise ConfigError("a restore in place keeps the VM's name and pool")
        if self.mode == "new-disk" and (self.pool or self.start or self.live):
            raise ConfigError("adding a disk neither starts the VM nor changes its pool")
        return check_name(qualify(self.name, project_of(vm)) or vm)


class RestorePlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a restore does to the disks of the VM ``target``. ``summary`` says the same in sentences.

    ``blank`` are the disks of a new VM whose data the backup lacks.
    """

    backup: str
    destination: str
    taken_ns: int
    mode: Mode
    target: str
    replaces: list[str]
    keeps: list[str]
    creates: list[str]
    blank: list[str]
    summary: list[str] = []


def disk_names(volumes: Iterable[str]) -> list[str]:
    """Return the names by which users know a backup's volumes, without the CDs."""
    return [volume or ROOT_DISK for volume in sorted(volumes) if not volume.startswith(CD_PREFIX)]


def unused_disk_name(taken: Collection[str]) -> str:
    names = itertools.chain([RESTORED], (f"{RESTORED}-{number}" for number in itertools.count(2)))
    return next(each for each in names if each not in taken)


def choose_backup(history: VmBackups, name: str, request: RestoreRequest, *, partial: bool = False) -> Located:
    """Return the named backup, or the one that `LATEST` stands for. With ``partial``, that may be partly damaged."""
    backups = [each for each in history.backups if request.destination in ("", each.destination.label)]
    hint = f"check the name and the destination; see `plasma vm backup list {history.vm}`"
    if name != LATEST:
        if not (named := [each for each in backups if each.backup.name == name]):
            raise NoSuchBackup(f"{history.vm} has no backup {name!r}", hint=hint)
        return min(named, key=lambda each: each.destination.name)  # Two destinations can get one in the same second.
    if not backups:
        raise NoSuchBackup(f"there are no backups of {history.vm}", hint=hint)
    own = [each for each in backups if history.is_own(each.backup)] or backups
    usable = {each.backup: each for each in own if each.backup.proven or (partial and each.backup.partial)}
    if not usable:
        hint = "to restore an unverified or damaged backup, name it"
        raise NoSuchBackup(f"no backup of {history.vm} has been verified by a test restore", hint=hint)
    if request.mode == "new-vm":  # Only a new VM would get a blank disk in place of an excluded one.
        return usable[by_preference(list(usable))[0]]
    return usable[min(usable, key=lambda each: (request.disk in each.excluded, -each.taken_ns))]


def make_plan(history: VmBackups, chosen: Located, request: RestoreRequest, volumes: Collection[str]) -> RestorePlan:
    """Return the plan for a backup that holds ``volumes``. Raises `ConfigError` if it does not suit the request."""
    backup, disks, mode = chosen.backup, disk_names(volumes), request.mode
    if request.disk and request.disk not in (ROOT_DISK, *volumes):
        raise ConfigError(f"{backup.name} has no disk {request.disk!r}", hint=f"it has: {', '.join(disks)}")
    replaces, keeps = list[str](), list[str]()
    if request.in_place:
        if history.spec is None:
            raise ConfigError(f"{history.vm} no longer exists", hint="restore it as a new VM")
        if not history.is_own(backup):
            problem = f"the backup is of an earlier VM that was also named {history.vm}"
            raise ConfigError(problem, hint="restore it as a new VM, under another name")
        replaces = [request.disk] if request.disk else disks
        keeps = [disk for disk in disk_names([ROOT, *disks_of(history.spec)]) if disk not in replaces]
    plan = RestorePlan(
        backup=backup.name,
        destination=chosen.destination.label,
        taken_ns=backup.taken_ns,
        mode=mode,
        target=request.target(history.vm),
        replaces=replaces,
        keeps=keeps,
        creates={"new-vm": disks, "new-disk": [request.disk_name]}.get(mode, []),
        blank=list(backup.excluded) if mode == "new-vm" else [],
    )
    if request.live and not backup.layout:
        raise ConfigError(f"{backup.name} has the format of release 0.2.0", hint="restore it without --live")
    live = [f"starts {plan.target} at once; it depends on the backup until all its data has arrived"] * request.live
    return msgspec.structs.replace(plan, summary=[*_summary(plan, history, chosen), *live])


def skipped_backups(history: VmBackups, chosen: Located) -> Iterator[str]:
    """Say why `LATEST` does not stand for each newer backup."""
    for newer in (each.backup for each in history.backups if each.backup.taken_ns > chosen.backup.taken_ns):
        if newer.excluded or not newer.proven:
            reason = "its job excludes disks" if newer.proven else newer.problem or "it was never verified"
            yield f"skipping the newer {newer.name}: {reason}"


def _summary(plan: RestorePlan, history: VmBackups, chosen: Located) -> Iterator[str]:
    taken = datetime.fromtimestamp(plan.taken_ns // 10**9, UTC)
    yield f"backup: {plan.backup} at {plan.destination}, taken of {chosen.taken_as} on {taken:%F %T} UTC"
    if not history.is_own(chosen.backup):
        yield f"warning: it is of an earlier VM that was also named {history.vm}"
    if plan.replaces and history.spec is not None and history.spec.running:
        yield f"warning: {history.vm} must be stopped first"
    if not chosen.backup.proven:
        yield f"warning: {chosen.backup.problem or 'it has not been verified by a test restore'}"
    created = (
        f"creates the VM {plan.target} with the disks" if plan.mode == "new-vm" else f"adds a disk to {plan.target}"
    )
    for action, disks in (
        (f"replaces these disks of {plan.target}", plan.replaces),
        ("keeps", plan.keeps),
        (created, plan.creates),
        ("creates blank, because the backup excludes them", plan.blank),
    ):
        if disks:
            yield f"{action}: {', '.join(disks)}"
