"""Facts that the common record has no place for, one line each in a file of their own."""

import msgspec


class VmBefore(msgspec.Struct, frozen=True):
    """A VM just before the fault."""

    host: str
    generation: int
    boot: int
    """How often its guest had been started."""
    counter: int
    """Its newest tick on the disk."""
    primary: str = ""
    """The machine with its primary replica, where hosts serve the disks."""


class Situation(msgspec.Struct, frozen=True):
    """What was where when a trial's fault came. ``at_ns`` and ``wall_ns`` are the same moment on both clocks."""

    trial: int
    at_ns: int
    wall_ns: int
    host: str
    """That is to be hit."""
    store_leader: str
    """Host of the member that led the store."""
    controller: str
    """Host of the controller that led."""
    vms: dict[str, VmBefore]


class GuestProcess(msgspec.Struct, frozen=True):
    """A QEMU: on which host, its PID as seen from outside, and the name that it was given."""

    host: str
    pid: int
    name: str


class Processes(msgspec.Struct, frozen=True):
    """Every QEMU that there was on any host, after the trial's VMs had been started elsewhere and the host was back."""

    trial: int
    at_ns: int
    found: tuple[GuestProcess, ...]


class OldCopy(msgspec.Struct, frozen=True):
    """A QEMU on a host that was frozen and woken up: how long it was there after that. None: it did not end."""

    trial: int
    name: str
    host: str
    ended_ms: float | None


class AgentBack(msgspec.Struct, frozen=True):
    """How long a host had no agent after it had been killed; None: there was none in time."""

    trial: int
    host: str
    took_ms: float | None


class StoreBack(msgspec.Struct, frozen=True):
    """How long after the store had a quorum again every guest ticked; None: not in time.

    ``stood_still``: VMs that had stopped ticking until then.
    """

    trial: int
    stood_still: tuple[str, ...]
    took_ms: float | None
