"""Plans the agent's next step for a VM. `plan` is a pure function, and holds the whole decision.

The owner record gives this host a `Role`. A guest that it does not name is killed, because its disk is closed to it and
another host may run the VM. For the owner's guest, `_PLAN_OF` has one function for each phase of the VM:

===========  ================================  ===============  ========================
guest        starting or running               the same, held   stopping
===========  ================================  ===============  ========================
none         start, or report that it is gone  the same         report that it has ended
starting     wait                              wait             kill
running      report                            pause            power down
paused       resume                            report           resume, then power down
blocked      resume to retry the I/O           report           power down
ended        report; the controller decides    the same         the same
===========  ================================  ===============  ========================

A guest is *held* while its user has paused it or its disk changes its primary. ``force`` turns a stop into a kill.
A guest that has missed its shutdown is treated like a running one; see `model.shutdowns`.
"""

import re
from collections.abc import Collection
from enum import Enum
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.host.protocol import DEAD_STATES, HUNG, GuestState, GuestView
from plasmacloud.vmc.model.devices import Devices, GuestStatus, Plugged
from plasmacloud.vmc.model.hardware import OLDEST
from plasmacloud.vmc.model.records import (
    DISK_STALL,
    GUEST_SHUTDOWN,
    HOST_STOPPED,
    POWER_CUT,
    Departure,
    Freeze,
    MigrationTarget,
    Owner,
    Phase,
    Report,
    RunState,
    VmSpec,
)
from plasmacloud.vmc.model.shutdowns import attempt_number, cuts_power, is_drained
from plasmacloud.vmc.model.storage_records import Export

Record = TypeVar("Record", MigrationTarget, Departure)


class Step(Enum):
    """The next action for a guest."""

    NOTHING = "nothing"
    START = "start"
    PAUSE = "pause"
    RESUME = "resume"
    FOLLOW = "follow its disk to another server"
    DISCONNECT_DISK = "disconnect from the server that had its disk"
    PLUG = "add and remove devices"
    REFUSE_TO_DEPART = "cancel its migration, because the target has other devices"
    PREPARE = "prepare for its memory"
    LISTEN = "listen for its memory"
    DEPART = "copy it to its next host"
    GIVE_UP_DEPARTURE = "cancel the migration that a previous agent process started"
    TAKE_OVER = "connect its disk and resume it here"
    ASK_GUEST_AGENT = "ask the guest agent for a shutdown"
    POWER_DOWN = "power down"
    KILL = "kill"
    KILL_HUNG = "kill its QEMU, which has hung"
    FORGET = "forget"


class Role(Enum):
    """What the owner record makes of this host and its guest."""

    OWNER = "it names this host, this keeper incarnation and the guest's generation"
    TARGET = "it names them as the target of a live migration"
    NONE = "it names another host or another generation"


class AgentShutdown(Enum):
    """The state of a shutdown through the guest agent."""

    UNAVAILABLE = "the guest has no agent, or its time is over"
    AVAILABLE = "the agent has not been asked"
    PENDING = "the agent has been asked"
    REFUSED = "the agent has refused"


class Observations(msgspec.Struct, frozen=True, kw_only=True):
    """What only this host knows about a VM."""

    has_lease: bool = True
    last_log_line: str = ""  # of a QEMU that has exited
    disk_has_moved: bool = False  # the guest may be connected to a former primary
    is_departing: bool = False  # this agent has begun a live migration, which the records may not show yet
    has_orphaned_migration: bool = False  # a previous agent has begun one, whether or not it is still wanted
    hardware: int = OLDEST
    multifd: bool = False
    plugged: Plugged | None = None
    hot_plug_is_due: bool = False
    status: GuestStatus = GuestStatus()
    agent_shutdown: AgentShutdown = AgentShutdown.UNAVAILABLE
    shutdown_terms_changed: bool = False  # since they were last sent to the keeper
    host_stops: bool = False
    stall: str = ""  # see `ProgressTracker`
    has_hung: bool = False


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


def plan(host: str, incarnation: str, wanted: VmRecords, guest: GuestView | None, local: Observations) -> ReconcilePlan:
    """Plan the next step for one VM."""
    owner = wanted.owner
    if owner is None or (role := _role(host, incarnation, owner, guest)) is Role.NONE:
        planned = ReconcilePlan() if guest is None else _remove(guest)
    elif role is Role.TARGET:
        planned = _arriving(host, owner, wanted, guest, local.last_log_line)
    else:
        planned = _without_guest(host, owner, wanted) if guest is None else _with_guest(owner, wanted, guest, local)
    if local.is_departing and planned.step in (Step.NOTHING, Step.RESUME, Step.FOLLOW):
        if local.disk_has_moved:  # QEMU stops the guest to finish the migration, which waits for the disk.
            return ReconcilePlan(Step.DISCONNECT_DISK)
        return planned if planned.step is Step.NOTHING else ReconcilePlan()  # Its memory may be on the target.
    needs_lease = planned.step in (Step.START, Step.RESUME, Step.TAKE_OVER)
    return ReconcilePlan() if needs_lease and not local.has_lease else planned


def _role(host: str, incarnation: str, owner: Owner, guest: GuestView | None) -> Role:
    if owner.phase is Phase.MIGRATING and (owner.next_host, owner.next_incarnation) == (host, incarnation):
        role, generation = Role.TARGET, owner.next_generation
    elif (owner.host, owner.incarnation) == (host, incarnation):
        role, generation = Role.OWNER, owner.generation
    else:
        return Role.NONE
    return role if guest is None or (guest.uuid, guest.generation) == (owner.uuid, generation) else Role.NONE


def _with_guest(owner: Owner, wanted: VmRecords, guest: GuestView, local: Observations) -> ReconcilePlan:
    if guest.state is GuestState.ENDED:
        return ReconcilePlan(report=_report(owner, guest, local))
    if guest.isolated:  # A new primary lacks its last writes, so it must never follow its disk.
        return _remove(guest) if local.disk_has_moved else ReconcilePlan()
    if guest.arrives and guest.state is GuestState.STARTING and owner.phase in (Phase.FENCING, Phase.STARTING):
        is_ready = owner.phase is Phase.STARTING and _reachable(owner, wanted)
        return ReconcilePlan(Step.TAKE_OVER if is_ready else Step.NOTHING)
    if local.has_orphaned_migration and not local.is_departing and owner.phase in _PLAN_OF:
        return ReconcilePlan(Step.GIVE_UP_DEPARTURE)
    return _PLAN_OF[owner.phase](owner, wanted, guest, local) if owner.phase in _PLAN_OF else _remove(guest)


def _starting(owner: Owner, wanted: VmRecords, guest: GuestView, local: Observations) -> ReconcilePlan:
    if guest.state is GuestState.STARTING:
        return ReconcilePlan()
    report, runs = _report(owner, guest, local), guest.state is GuestState.RUNNING
    if local.disk_has_moved:
        return ReconcilePlan(Step.FOLLOW, report)
    if _is_held(wanted):
        return ReconcilePlan(Step.PAUSE if runs else Step.NOTHING, report)
    return ReconcilePlan(Step.NOTHING if runs else Step.RESUME, None if guest.state is GuestState.PAUSED else report)


def _running(owner: Owner, wanted: VmRecords, guest: GuestView, local: Observations) -> ReconcilePlan:
    """Plan as for a starting VM, and also change its devices and watch its progress."""
    step, report, _ = msgspec.structs.astuple(_starting(owner, wanted, guest, local))
    if report is not None and local.stall:
        is_blocked = local.stall == DISK_STALL and report.state is RunState.RUNNING
        report = replace(report, stall=local.stall, state=RunState.BLOCKED if is_blocked else report.state)
    if local.has_hung and not guest.killed:
        return ReconcilePlan(Step.KILL_HUNG, report)
    return ReconcilePlan(Step.PLUG if step is Step.NOTHING and report and local.hot_plug_is_due else step, report)


def _migrating(owner: Owner, wanted: VmRecords, guest: GuestView, local: Observations) -> ReconcilePlan:
    """Plan for a migration source. The guest runs until the final copy, after which it must not be resumed.

    A guest that is paused before the migration has begun is resumed: it was paused by an earlier attempt, a lost lease
    or an unreachable disk.
    """
    departure, runs = _of_migration(owner, wanted.departure), guest.state is GuestState.RUNNING
    if departure is None and local.disk_has_moved:
        return ReconcilePlan(Step.FOLLOW, _report(owner, guest, local))
    if guest.stops_with_host:  # It would power off on the target, and stay off.
        return ReconcilePlan()
    if departure is None and not runs and not _is_held(wanted):
        return ReconcilePlan(Step.RESUME)
    step = _departure_step(_of_migration(owner, wanted.arrival), departure, local)
    return ReconcilePlan(step, _report(owner, guest, local) if runs else None)


def _departure_step(target: MigrationTarget | None, departure: Departure | None, local: Observations) -> Step:
    if target is None or not target.address or departure is not None or local.is_departing:
        return Step.NOTHING
    here, there = local.plugged or Plugged(), target.plugged or Plugged()
    differs = (here.devices, here.board) != (there.devices, there.board)
    return Step.REFUSE_TO_DEPART if differs and target.hardware == local.hardware else Step.DEPART


def _stopping(owner: Owner, wanted: VmRecords, guest: GuestView, local: Observations) -> ReconcilePlan:
    """A shutdown continues after a disk failover or a lost lease. A paused guest cannot shut down."""
    if guest.state is GuestState.STARTING or (wanted.spec is not None and wanted.spec.force):
        return _remove(guest)
    if (attempt := shutdown_attempt(wanted, host_stops=local.host_stops)) and attempt == guest.missed_shutdown:
        step = _starting(owner, wanted, guest, local).step
        return ReconcilePlan(step, replace(_report(owner, guest, local), missed_shutdown=attempt))
    has_begun = guest.shutting_down or local.agent_shutdown in (AgentShutdown.PENDING, AgentShutdown.REFUSED)
    if has_begun and local.disk_has_moved:
        return ReconcilePlan(Step.FOLLOW)
    if guest.state is GuestState.RUNNING:
        return ReconcilePlan(_shutdown_step(guest, local))
    if has_begun or (guest.state is GuestState.PAUSED and guest.running_ns and not guest.ordered):
        return ReconcilePlan(Step.RESUME)
    return ReconcilePlan(Step.NOTHING if guest.ordered else Step.POWER_DOWN)


def _shutdown_step(guest: GuestView, local: Observations) -> Step:
    if guest.ordered:
        return Step.POWER_DOWN if local.shutdown_terms_changed and not guest.killed else Step.NOTHING
    by_agent = {AgentShutdown.AVAILABLE: Step.ASK_GUEST_AGENT, AgentShutdown.PENDING: Step.NOTHING}
    return by_agent.get(local.agent_shutdown, Step.POWER_DOWN)


_PLAN_OF = {Phase.STARTING: _starting, Phase.RUNNING: _running, Phase.MIGRATING: _migrating, Phase.STOPPING: _stopping}


def export_in_use(wanted: VmRecords, guest: GuestView) -> Export | None:
    """Return the export of a guest that has begun to run, and is neither stopping nor replaced."""
    owner, export = wanted.owner, wanted.export
    if owner is None or export is None or not guest.running_ns or guest.state is GuestState.ENDED or guest.isolated:
        return None
    is_current = (owner.uuid, owner.generation) == (guest.uuid, guest.generation)
    return export if is_current and export.address and owner.phase in (Phase.RUNNING, Phase.MIGRATING) else None


def _arriving(host: str, owner: Owner, wanted: VmRecords, guest: GuestView | None, log_line: str) -> ReconcilePlan:
    """Plan for a migration target: prepare it and make it listen, or record why that failed."""
    arrival = _of_migration(owner, wanted.arrival)
    if arrival is not None and arrival.problem:
        return ReconcilePlan()
    if guest is not None and guest.state is not GuestState.ENDED:
        return ReconcilePlan(Step.LISTEN if arrival is None else Step.NOTHING)
    if guest is None and arrival is None:
        known = wanted.spec is not None and wanted.export is not None and bool(wanted.export.address)
        return ReconcilePlan(Step.PREPARE if known else Step.NOTHING)
    problem = "the target's QEMU process is gone" if guest is None else how_it_ended(guest, log_line)[0]
    return ReconcilePlan(arrival=cannot_arrive(host, owner, problem))


def cannot_arrive(host: str, owner: Owner, problem: str) -> MigrationTarget:
    """Return an arrival record that reports why the migration target failed."""
    return MigrationTarget(uuid=owner.uuid, generation=owner.next_generation, host=host, problem=problem)


def _of_migration(owner: Owner, record: Record | None) -> Record | None:
    """Return the record, unless it belongs to an earlier migration."""
    return record if record and (record.uuid, record.generation) == (owner.uuid, owner.next_generation) else None


def shutdown_timeout_s(wanted: VmRecords, host_timeout_s: float) -> float:
    """Return the time that a guest gets to shut down. The timeout of a request does not apply to a later drain."""
    spec, owner = wanted.spec, wanted.owner
    if spec is None or owner is None:
        return host_timeout_s
    return max(spec.guest_timeout_s(host_timeout_s), 0.0 if is_drained(spec, owner) else spec.shutdown_timeout_s)


def shutdown_attempt(wanted: VmRecords, *, host_stops: bool) -> int:
    """Return the `PowerDown.attempt`, which is 0 if a late guest loses its power."""
    spec, owner = wanted.spec, wanted.owner
    return 0 if host_stops or spec is None or owner is None or cuts_power(spec, owner) else attempt_number(spec, owner)


def _is_held(wanted: VmRecords) -> bool:
    return (wanted.spec is not None and wanted.spec.paused) or (wanted.export is not None and wanted.export.moving)


def _remove(guest: GuestView) -> ReconcilePlan:
    if guest.state is GuestState.ENDED:
        return ReconcilePlan(Step.FORGET)
    return ReconcilePlan(Step.NOTHING if guest.killed else Step.KILL)


def _without_guest(host: str, owner: Owner, wanted: VmRecords) -> ReconcilePlan:
    last = wanted.report
    if last and (last.uuid, last.generation, last.state) == (owner.uuid, owner.generation, RunState.ENDED):
        return ReconcilePlan()  # A generation runs once.
    if owner.phase is Phase.STOPPING:
        return ReconcilePlan(report=never_ran(host, owner, "stopped before it ran", clean=True))
    if owner.phase in (Phase.RUNNING, Phase.MIGRATING):  # It ran, but the keeper does not know it.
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
    return replace(devices, disks=disks, cdrom=cdrom, driver_cdrom=drivers)


def never_ran(host: str, owner: Owner, status: str, *, clean: bool = False) -> Report:
    """Return the final report for a generation that has no guest process."""
    return Report(
        uuid=owner.uuid, generation=owner.generation, host=host, state=RunState.ENDED, status=status, clean=clean
    )


def _report(owner: Owner, guest: GuestView, local: Observations) -> Report:
    """Return the report for a guest that has run."""
    report = Report(
        uuid=guest.uuid,
        generation=guest.generation,
        host=owner.host,
        state=_STATES[guest.state],
        pid=guest.pid,
        started_ns=guest.started_ns,
        running_ns=guest.running_ns,
        qemu=guest.qemu,
    )
    if guest.state is GuestState.ENDED:
        status, clean = how_it_ended(guest, local.last_log_line)
        return replace(report, status=status, clean=clean)
    return replace(report, hardware=local.hardware, multifd=local.multifd, plugged=local.plugged, guest=local.status)


def how_it_ended(guest: GuestView, log_line: str) -> tuple[str, bool]:
    """Return a description of how the guest exited, and whether the exit was intended."""
    if guest.stops_with_host:  # After an intended exit, the VM would stay off.
        return HOST_STOPPED, False
    if guest.cause == "guest-shutdown":
        return GUEST_SHUTDOWN, True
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
        return f"exit {code}: {_OF_WHICH_OPTION.sub('', log_line)}" if log_line else f"exit {code}", False
    return f"QEMU quit: {guest.cause or 'no reason given'}", False
