"""Observations specific to the VM suites. Each type has its own evidence file, with one line per observation."""

import msgspec


class VmBefore(msgspec.Struct, frozen=True):
    """The state of a VM just before the fault."""

    host: str
    generation: int
    boot: int
    """The number of times that the guest has booted."""
    counter: int
    """The newest tick on its disk."""
    primary: str = ""
    """The machine with its primary replica, if the hosts serve the disks."""


class ClusterState(msgspec.Struct, frozen=True):
    """The cluster's state just before a fault. ``at_ns`` and ``wall_ns`` are the same moment on both clocks."""

    trial: int
    at_ns: int
    wall_ns: int
    host: str
    """The host that the fault will hit."""
    store_leader: str
    """The host of the store's leader."""
    controller: str
    """The host of the active controller."""
    vms: dict[str, VmBefore]
    also_hit: tuple[str, ...] = ()
    """The other hosts that the fault will hit, if it hits a whole zone."""

    def hits(self, host: str) -> bool:
        """Return whether the fault will hit this host."""
        return host == self.host or host in self.also_hit


class GuestProcess(msgspec.Struct, frozen=True):
    """A QEMU process: its host, its PID in the lab's namespace, and its guest name."""

    host: str
    pid: int
    name: str


class Processes(msgspec.Struct, frozen=True):
    """All QEMU processes on all hosts at the end of a trial, after the failed host has returned."""

    trial: int
    at_ns: int
    found: tuple[GuestProcess, ...]


class OldCopy(msgspec.Struct, frozen=True):
    """A stale QEMU on a host that has returned. ``ended_ms`` is the time until it exited, or None if it did not."""

    trial: int
    name: str
    host: str
    ended_ms: float | None


class AgentBack(msgspec.Struct, frozen=True):
    """The time until a killed agent was restarted, or None on timeout."""

    trial: int
    host: str
    took_ms: float | None


class StoreBack(msgspec.Struct, frozen=True):
    """The time from the store regaining quorum until every guest wrote again, or None on timeout.

    ``stood_still`` lists the VMs that were paused while the store was down.
    """

    trial: int
    stood_still: tuple[str, ...]
    took_ms: float | None


class Interruption(msgspec.Struct, frozen=True):
    """An interruption of the network, which ended when its last port forwarded again."""

    trial: int
    began_ns: int
    ended_ns: int
