"""The phases of a VM as one table: (phase, event) -> phase. What the table does not have cannot happen.

The controller finds out which event there is; the table says where it leads. `diagram` draws it for the manual.
"""

from enum import Enum
from typing import Final

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.vmc.model.records import Phase


class Event(Enum):
    """What can happen to a VM."""

    PLACED = "a host is chosen"  # for a new generation
    HELD = "no host can take it"  # or it has to wait before it is tried again
    FENCED = "older ways to the disk are closed"
    RUNS = "the host says it runs"
    STOP = "its user stops it"
    DRAINED = "its host is drained"  # and another one has room
    MIGRATES = "it moves while it runs"
    STAYED = "it could not move"
    RESTARTED = "its user restarts it"
    ENDED = "it has ended"  # and is not to run again
    GAVE_UP = "ended by itself too often"


class Cause(Enum):
    """Why a generation began."""

    LAUNCHED = "launched"
    STARTED = "started"
    RESTARTED = "restarted"  # by its user
    HOST_LOST = "host lost"  # its keeper has no lease any more
    HOST_RESTARTED = "host restarted"  # its keeper has begun a new life, without the VMs of the one before
    HOST_DRAINED = "host drained"
    MIGRATED = "migrated"  # while it ran
    ENDED = "ended by itself"
    STORE_RESTORED = "store restored"  # from a time before the VM's present generation
    WRITES_LOST = "disk lost power"  # and with it what the guest had not flushed
    CUT_OFF = "cut off from its disk"
    NOT_STARTED = "could not be started"  # by the host or the pool that were to do it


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
    (Phase.MIGRATING, Event.PLACED): Phase.FENCING,  # its memory is on the next host, or its own one is lost
    (Phase.MIGRATING, Event.STAYED): Phase.RUNNING,
    (Phase.MIGRATING, Event.HELD): Phase.WAITING,
    (Phase.MIGRATING, Event.STOP): Phase.STOPPING,
    (Phase.MIGRATING, Event.ENDED): Phase.STOPPED,
    (Phase.MIGRATING, Event.GAVE_UP): Phase.FAILED,
    (Phase.STOPPING, Event.PLACED): Phase.FENCING,  # it was stopped to start anew elsewhere
    (Phase.STOPPING, Event.HELD): Phase.WAITING,
    (Phase.STOPPING, Event.ENDED): Phase.STOPPED,
    (Phase.FAILED, Event.PLACED): Phase.FENCING,
    (Phase.FAILED, Event.HELD): Phase.WAITING,
    (Phase.FAILED, Event.STOP): Phase.STOPPED,
}


class IllegalEvent(PlasmaError):
    """This cannot happen to a VM in this phase. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED

    def __init__(self, phase: Phase, event: Event) -> None:
        super().__init__(f"a VM that is {phase.value} cannot take the event {event.value!r}")
        self.phase = phase
        self.event = event


def after(phase: Phase, event: Event) -> Phase:
    """The phase that follows. Raises `IllegalEvent`."""
    following = TABLE.get((phase, event))
    if following is None:
        raise IllegalEvent(phase, event)
    return following


def diagram() -> str:
    """The table as a Mermaid state diagram: one arrow for each pair of phases, with all events that lead there."""
    arrows: dict[tuple[Phase, Phase], list[str]] = {}
    for (phase, event), following in TABLE.items():
        arrows.setdefault((phase, following), []).append(event.value)
    lines = ["stateDiagram-v2", "    [*] --> stopped: launched", "    stopped --> [*]: deleted"]
    lines += [f"    {one.value} --> {other.value}: {', '.join(events)}" for (one, other), events in arrows.items()]
    return "\n".join(lines) + "\n"
