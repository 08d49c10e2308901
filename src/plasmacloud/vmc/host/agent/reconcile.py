"""A pure function that plans the agent's next step for a VM from its records and its local guest.

A guest is **ours** when its owner record names this host, this keeper incarnation and this generation. A guest that
runs and is not ours is killed: its disk is closed to it, and another host may run the VM.

=================  ====================================  ==============================
here               ours, and to run                      ours, and to stop
=================  ====================================  ==============================
nothing            start, once its disk can be reached   report that it has ended
                   (report that it is gone, if it ran)
starting           wait                                  kill
running            report                                power down
paused             resume                                resume, then power down
disk failed        resume to retry the I/O               power down
ended              report; the controller decides        report
=================  ====================================  ==============================

``force`` in the VM's record turns "power down" into "kill"; ``paused`` keeps it paused, whatever paused it first. A
paused guest cannot shut down, so it is resumed first.

For live migration, see `_arriving` and `_departing`.
"""

import re
from collections.abc import Collection
from enum import Enum

import msgspec

from plasmacloud.vmc.host.protocol import DEAD_STATES, HUNG, GuestState, GuestView
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.lifecycle import restarts_in_place
from plasmacloud.vmc.model.records import (
    DISK_STALL,
    HOST_STOPPED,
    POWER_CUT,
    Departure,
    Export,
    Freeze,
    MigrationTarget,
    Owner,
    Phase,
    Report,
    RunState,
    VmSpec,
)


class Step(Enum):
    """The next action for a guest."""

    NOTHING = "nothing"
    START = "start"
    PAUSE = "pause"
    RESUME = "resume"
    FOLLOW = "follow its disk to another server"
    DISCONNECT_DISK = "hang up on the server that had its disk"
    PLUG = "add and remove devices"
    REFUSE_TO_DEPART = "cancel its migration, because the target has other devices"
    PREPARE = "prepare for its memory"
    LISTEN = "listen for its memory"
    DEPART = "copy it to its next host"
    TAKE_OVER = "let it go on here"
    POWER_DOWN = "power down"
    KILL = "kill"
    KILL_HUNG = "kill its QEMU, which has hung"
    FORGET = "forget"


class VmRecords(msgspec.Struct, frozen=True, kw_only=True):
    """The records of one VM in the store."""

    owner: Owner | None = None
    spec: VmSpec | None = None
    export: Export | None = None
    report: Report | None = None
    arrival: MigrationTarget | None = None
    departure: Departure | None = None
    freeze: Freeze | None = None


class ReconcilePlan(msgspec.Struct, frozen=True):
    """A step, and the ``report`` and ``arrival`` records to write before it. None leaves a record unchanged."""

    step: Step = Step.NOTHING
    report: Report | None = None
    arrival: MigrationTarget | None = None


_OF_WHICH_OPTION = re.compile(r"^qemu-\S+: (-\S+ \{.*\}: )?")
"""The prefix of QEMU's error messages: the program name and the offending option."""
_STATES = {
    GuestState.RUNNING: RunState.RUNNING,
    GuestState.PAUSED: RunState.PAUSED,
    GuestState.BLOCKED: RunState.BLOCKED,
    GuestState.ENDED: RunState.ENDED,
}


def plan(
    host: str,
    incarnation: str,
    wanted: VmRecords,
    guest: GuestView | None,
    said: str = "",
    *,
    behind: bool = False,
    asked_agent: bool = False,
) -> ReconcilePlan:
    """Plan the next step for one VM.

    ``said`` is the last log line of an exited QEMU. ``behind`` means that the disk may have moved to another server.
    ``asked_agent`` means that the guest agent has been asked for a shutdown, whose time is not over.
    """
    owner = wanted.owner
    here = owner is not None and (owner.host, owner.incarnation) == (host, incarnation)
    arrives = owner is not None and is_next(owner, host, incarnation)
    if guest is not None and not (
        (here and owner is not None and (owner.uuid, owner.generation) == (guest.uuid, guest.generation))
        or (arrives and owner is not None and (owner.uuid, owner.next_generation) == (guest.uuid, guest.generation))
    ):
        return ReconcilePlan(Step.FORGET if guest.state is GuestState.ENDED else _kill(guest))
    if owner is not None and arrives:
        return _arriving(host, owner, wanted, guest, said)
    if owner is None or not here:
        return ReconcilePlan()
    if guest is None:
        return _without_guest(host, owner, wanted)
    if guest.state is GuestState.ENDED:
        return ReconcilePlan(report=report_of(host, guest, said))
    if guest.arrives and guest.state is GuestState.STARTING and owner.phase in (Phase.FENCING, Phase.STARTING):
        ready = owner.phase is Phase.STARTING and _reachable(owner, wanted)
        return ReconcilePlan(Step.TAKE_OVER if ready else Step.NOTHING)
    if owner.phase is Phase.STOPPING and (guest.shutting_down or asked_agent) and not _forced(wanted):
        # A shutdown continues after a disk failover or a lost lease, until its deadline.
        if behind:
            return ReconcilePlan(Step.FOLLOW)
        if guest.state in (GuestState.PAUSED, GuestState.BLOCKED):
            return ReconcilePlan(Step.RESUME)
    may_follow = owner.phase in (Phase.STARTING, Phase.RUNNING) or (
        owner.phase is Phase.MIGRATING and not _copy_begun(owner, wanted)
    )
    if behind and may_follow and guest.state is not GuestState.STARTING:
        return ReconcilePlan(Step.FOLLOW, report_of(host, guest, said))
    to_pause = (wanted.spec is not None and wanted.spec.paused) or (wanted.export is not None and wanted.export.moving)
    match owner.phase, guest.state:
        case Phase.MIGRATING, _ if guest.stops_with_host:  # It would power off on the target, and stay off.
            return ReconcilePlan()
        case Phase.MIGRATING, _:
            return _departing(owner, wanted, report_of(host, guest, said), to_pause=to_pause)
        case Phase.STARTING | Phase.RUNNING, GuestState.STARTING:
            return ReconcilePlan()
        case Phase.STARTING | Phase.RUNNING, GuestState.RUNNING:
            return ReconcilePlan(Step.PAUSE if to_pause else Step.NOTHING, report_of(host, guest, said))
        case Phase.STARTING | Phase.RUNNING, GuestState.PAUSED | GuestState.BLOCKED if to_pause:
            return ReconcilePlan(report=report_of(host, guest, said))
        case Phase.STARTING | Phase.RUNNING, GuestState.PAUSED:
            return ReconcilePlan(Step.RESUME)
        case Phase.STARTING | Phase.RUNNING, GuestState.BLOCKED:
            return ReconcilePlan(Step.RESUME, report_of(host, guest, said))
        case Phase.STOPPING, GuestState.PAUSED if guest.running_ns and not guest.ordered and not _forced(wanted):
            return ReconcilePlan(Step.RESUME)
        case Phase.STOPPING, GuestState.RUNNING | GuestState.PAUSED | GuestState.BLOCKED if not _forced(wanted):
            return ReconcilePlan(Step.NOTHING if guest.ordered else Step.POWER_DOWN)
        case _:
            return ReconcilePlan(_kill(guest))


def export_in_use(wanted: VmRecords, guest: GuestView) -> Export | None:
    """Return the export of a guest that has begun to run, and is neither stopping nor replaced."""
    owner, export = wanted.owner, wanted.export
    if owner is None or export is None or not guest.running_ns or guest.state is GuestState.ENDED:
        return None
    is_current = (owner.uuid, owner.generation) == (guest.uuid, guest.generation)
    return export if is_current and export.address and owner.phase in (Phase.RUNNING, Phase.MIGRATING) else None


def with_stall(planned: ReconcilePlan, stall: str, *, has_hung: bool) -> ReconcilePlan:
    """Amend the plan for a running VM with the findings of its `ProgressTracker`."""
    report = planned.report
    if report is not None and stall:
        is_blocked = stall == DISK_STALL and report.state is RunState.RUNNING
        report = msgspec.structs.replace(report, stall=stall, state=RunState.BLOCKED if is_blocked else report.state)
    return msgspec.structs.replace(planned, step=Step.KILL_HUNG if has_hung else planned.step, report=report)


def is_next(owner: Owner, host: str, incarnation: str) -> bool:
    """Return whether this host is the target of the VM's live migration."""
    return owner.phase is Phase.MIGRATING and (owner.next_host, owner.next_incarnation) == (host, incarnation)


def _arriving(host: str, owner: Owner, wanted: VmRecords, guest: GuestView | None, said: str) -> ReconcilePlan:
    """Plan for a migration target: prepare it and make it listen, or record why that failed."""
    told = wanted.arrival
    if told is not None and (told.uuid, told.generation) != (owner.uuid, owner.next_generation):
        told = None
    if told is not None and told.problem:
        return ReconcilePlan()
    if guest is not None and guest.state is not GuestState.ENDED:
        return ReconcilePlan(Step.LISTEN if told is None else Step.NOTHING)
    if guest is None and told is None:
        known = wanted.spec is not None and wanted.export is not None and bool(wanted.export.address)
        return ReconcilePlan(Step.PREPARE if known else Step.NOTHING)
    problem = "the target's QEMU process is gone" if guest is None else how_it_ended(guest, said)[0]
    return ReconcilePlan(arrival=cannot_arrive(host, owner, problem))


def cannot_arrive(host: str, owner: Owner, problem: str) -> MigrationTarget:
    """Return an arrival record that reports why the migration target failed."""
    return MigrationTarget(uuid=owner.uuid, generation=owner.next_generation, host=host, problem=problem)


def _departing(owner: Owner, wanted: VmRecords, report: Report, *, to_pause: bool) -> ReconcilePlan:
    """Plan for a migration source. The guest runs until the final copy, after which it must not be resumed.

    A guest that is paused before the migration has begun is resumed: it was paused by an earlier attempt, a lost lease
    or an unreachable disk.
    """
    arrival, told = wanted.arrival, wanted.departure
    attempt = (owner.uuid, owner.next_generation)
    ready = arrival is not None and (arrival.uuid, arrival.generation) == attempt and bool(arrival.address)
    begun = _copy_begun(owner, wanted)
    over = begun and told is not None and (told.complete or bool(told.problem))
    if report.state in (RunState.PAUSED, RunState.BLOCKED) and not begun and not to_pause:
        return ReconcilePlan(Step.RESUME)
    return ReconcilePlan(
        Step.DEPART if ready and not over else Step.NOTHING, report if report.state is RunState.RUNNING else None
    )


def _copy_begun(owner: Owner, wanted: VmRecords) -> bool:
    told = wanted.departure
    return told is not None and (told.uuid, told.generation) == (owner.uuid, owner.next_generation)


def shutdown_timeout_s(wanted: VmRecords, host_timeout_s: float) -> float:
    """Return the time that a guest gets to shut down. The timeout of a request does not apply to a later drain."""
    spec, owner = wanted.spec, wanted.owner
    if spec is None or owner is None:
        return host_timeout_s
    is_drained = spec.running and bool(owner.next_host) and not restarts_in_place(spec, owner)
    return max(spec.guest_timeout_s(host_timeout_s), 0.0 if is_drained else spec.shutdown_timeout_s)


def _forced(wanted: VmRecords) -> bool:
    return wanted.spec is not None and wanted.spec.force


def _kill(guest: GuestView) -> Step:
    return Step.NOTHING if guest.killed else Step.KILL


def _without_guest(host: str, owner: Owner, wanted: VmRecords) -> ReconcilePlan:
    told = wanted.report
    over = told is not None and (told.uuid, told.generation) == (owner.uuid, owner.generation)
    if over and told is not None and told.state is RunState.ENDED:
        return ReconcilePlan()  # a generation runs once
    if owner.phase is Phase.STOPPING:
        return ReconcilePlan(report=never_ran(host, owner, "stopped before it ran", clean=True))
    if owner.phase in (
        Phase.RUNNING,
        Phase.MIGRATING,
    ):  # it ran, but the keeper does not know it: a new generation is needed
        return ReconcilePlan(report=never_ran(host, owner, "the guest is no longer on its host"))
    if owner.phase is Phase.STARTING and _reachable(owner, wanted) and wanted.spec is not None:
        return ReconcilePlan(Step.START)
    return ReconcilePlan()


def _reachable(owner: Owner, wanted: VmRecords) -> bool:
    """Return whether the disk is exported to the owner's generation."""
    export = wanted.export
    if export is None or not export.name:
        return False
    return (export.uuid, export.generation) == (owner.uuid, owner.generation)


def startable_devices(devices: Devices, export: Export, created: Collection[str]) -> Devices | None:
    """Return the devices to start a guest with, or None if a volume that it needs is not exported.

    ``created`` names the volumes that exist. One that the pool has failed to create holds no data, so it must not keep
    a VM from failing over. It is plugged in later.
    """
    missing = {*devices.drive_volumes, *devices.state_volumes} - export.volumes.keys()
    pluggable = {devices.cdrom, devices.driver_cdrom, *(disk.volume for disk in devices.disks if disk.bus != "sata")}
    if missing and not (export.volume_problem and missing <= pluggable - set(created)):
        return None
    disks = tuple(disk for disk in devices.disks if disk.volume not in missing)
    cdrom, drivers = ("" if volume in missing else volume for volume in (devices.cdrom, devices.driver_cdrom))
    return msgspec.structs.replace(devices, disks=disks, cdrom=cdrom, driver_cdrom=drivers)


def never_ran(host: str, owner: Owner, status: str, *, clean: bool = False) -> Report:
    """Return the final report for a generation that has no guest process."""
    return Report(
        uuid=owner.uuid, generation=owner.generation, host=host, state=RunState.ENDED, status=status, clean=clean
    )


def report_of(host: str, guest: GuestView, said: str) -> Report:
    """Return the report for a guest that has run."""
    status, clean = ("", False) if guest.state is not GuestState.ENDED else how_it_ended(guest, said)
    return Report(
        uuid=guest.uuid,
        generation=guest.generation,
        host=host,
        state=_STATES[guest.state],
        pid=guest.pid,
        started_ns=guest.started_ns,
        running_ns=guest.running_ns,
        qemu=guest.qemu,
        status=status,
        clean=clean,
    )


def how_it_ended(guest: GuestView, said: str) -> tuple[str, bool]:
    """Return a description of how the guest exited, and whether the exit was intended."""
    if guest.stops_with_host:  # After an intended exit, the VM would stay off.
        return HOST_STOPPED, False
    if guest.cause == "guest-shutdown":
        return "powered off", True
    if guest.ordered and guest.arrives and not guest.boots and not guest.running_ns:
        return "its migration did not complete", False
    if guest.ordered:
        return POWER_CUT, True
    if guest.cause == HUNG:
        return "QEMU stopped responding and was killed", False
    if guest.cause in DEAD_STATES:
        return f"QEMU stopped the guest permanently: {guest.cause}", False
    code = guest.exit_code or 0
    if code < 0:
        return f"signal {-code}", False
    if code > 0:
        return f"exit {code}: {_OF_WHICH_OPTION.sub('', said)}" if said else f"exit {code}", False
    return f"QEMU quit: {guest.cause or 'no reason given'}", False
