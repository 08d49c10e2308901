"""The VM state machine as one table: (phase, event) -> phase. Transitions that are not in it are illegal.

The controller determines the event, and the table gives the next phase. The manual shows the same table.
"""

from enum import Enum
from typing import Final

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec


class Event(Enum):
    """An event in a VM's lifecycle."""

    PLACED = "a host is chosen"  # for a new generation
    HELD = "no host can take it"  # or it is backing off before a retry
    FENCED = "older generations are fenced"
    RUNS = "the host reports it running"
    STOP = "the user stops it"
    DRAINED = "its host is drained"  # and is stopping, or another host has capacity
    MIGRATES = "a live migration starts"
    STAYED = "the migration fails"
    RESTARTED = "the user restarts it"
    OUTLASTED = "the guest does not shut down"  # in time, and the VM should run
    ENDED = "the guest exits"  # and is not to run again
    GAVE_UP = "the guest exits too often"


class Cause(Enum):
    """Why a generation began."""

    LAUNCHED = "launched"
    STARTED = "started"
    RESTARTED = "restarted"  # by its user
    HOST_LOST = "host lost"  # its keeper has no lease any more
    HOST_RESTARTED = "host restarted"  # its keeper has a new incarnation, without the earlier VMs
    HOST_DRAINED = "host drained"  # by an operator, or because it is stopping
    HOST_RETURNED = "host returned"  # after its stop, so the VM migrates back
    HOST_UNHEALTHY = "host unhealthy"  # it is alive, but has a condition
    REPAIRED = "placement repaired"  # by a live migration that `controller.repair` has planned
    MIGRATED = "migrated"  # by live migration
    ENDED = "ended by itself"
    STORE_RESTORED = "store restored"  # to a time before the VM's current generation
    WRITES_LOST = "disk lost power"  # the guest's unflushed writes were lost
    CUT_OFF = "cut off from its disk"
    NOT_STARTED = "could not be started"  # by its host or its pool


TABLE: Final[dict[tuple[Phase, Event], Phase]] = {
    (Phase.STOPPED, Event.PLACED): Phase.FENCING,
    (Phase.STOPPED, Event.HELD): Phase.WAITING,
    (Phase.WAITING, Event.PLACED): Phase.FENCING,
    (Phase.WAITING, Event.STOP): Phase.STOPPED,
    (Phase.FENCING, Event.FENCED): Phase.STARTING,
    (Phase.FENCING, Event.PLACED): Phase.FENCING,  # the chosen host is lost, too
    (Phase.FENCING, Event.HELD): Phase.WAITING,
    (Phase.FENCING, Event.STOP): Phase.STOPPED,
    (Phase.STARTING, Event.RUNS): Phase.RUNNING,
    (Phase.STARTING, Event.PLACED): Phase.FENCING,
    (Phase.STARTING, Event.HELD): Phase.WAITING,
    (Phase.STARTING, Event.STOP): Phase.STOPPING,
    (Phase.STARTING, Event.ENDED): Phase.STOPPED,
    (Phase.STARTING, Event.GAVE_UP): Phase.FAILED,
    (Phase.RUNNING, Event.PLACED): Phase.FENCING,
    (Phase.RUNNING, Event.HELD): Phase.WAITING,
    (Phase.RUNNING, Event.STOP): Phase.STOPPING,
    (Phase.RUNNING, Event.DRAINED): Phase.STOPPING,
    (Phase.RUNNING, Event.RESTARTED): Phase.STOPPING,
    (Phase.RUNNING, Event.ENDED): Phase.STOPPED,
    (Phase.RUNNING, Event.GAVE_UP): Phase.FAILED,
    (Phase.RUNNING, Event.MIGRATES): Phase.MIGRATING,
    (Phase.MIGRATING, Event.PLACED): Phase.FENCING,  # the copy is complete, or the source is lost
    (Phase.MIGRATING, Event.STAYED): Phase.RUNNING,
    (Phase.MIGRATING, Event.HELD): Phase.WAITING,
    (Phase.MIGRATING, Event.STOP): Phase.STOPPING,
    (Phase.MIGRATING, Event.ENDED): Phase.STOPPED,
    (Phase.MIGRATING, Event.GAVE_UP): Phase.FAILED,
    (Phase.STOPPING, Event.PLACED): Phase.FENCING,  # it was stopped in order to restart
    (Phase.STOPPING, Event.HELD): Phase.WAITING,
    (Phase.STOPPING, Event.OUTLASTED): Phase.RUNNING,
    (Phase.STOPPING, Event.ENDED): Phase.STOPPED,
    (Phase.FAILED, Event.PLACED): Phase.FENCING,
    (Phase.FAILED, Event.HELD): Phase.WAITING,
    (Phase.FAILED, Event.STOP): Phase.STOPPED,
}


class IllegalEvent(PlasmaError):
    """The event is not allowed in the VM's current phase. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED

    def __init__(self, phase: Phase, event: Event) -> None:
        super().__init__(f"event {event.value!r} is not allowed for a VM that is {phase.value}")
        self.phase = phase
        self.event = event


def after(phase: Phase, event: Event) -> Phase:
    """Return the next phase. Raises `IllegalEvent`."""
    following = TABLE.get((phase, event))
    if following is None:
        raise IllegalEvent(phase, event)
    return following


def restarts_in_place(spec: VmSpec | None, owner: Owner | None) -> bool:
    """Return whether a VM is shutting down because its user has requested a restart."""
    if spec is None or owner is None or spec.restarts == owner.restarts:
        return False
    return bool(owner.host) and owner.next_host == owner.host


def has_powered_off(spec: VmSpec, owner: Owner | None) -> bool:
    """Return whether a VM that should run has shut itself down, and stays off until a user starts it."""
    is_stopped = owner is not None and (owner.uuid, owner.phase, owner.starts) == (
        spec.uuid,
        Phase.STOPPED,
        spec.starts,
    )
    return spec.running and is_stopped
