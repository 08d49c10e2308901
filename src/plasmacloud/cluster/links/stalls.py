"""Decides which TCP connections to reset when a peer answers again after an outage. No I/O.

TCP doubles its retransmission timeout during an outage, so a connection can stay silent for as long again as the outage
lasted. Before Linux 6.15, nothing caps that timeout. A reset instead makes both ends reconnect at once.

A timeout would lose connections while nothing can replace them. So a reset needs three pieces of evidence:

- The peer's kernel has not acknowledged the connection's data. That of a slow, frozen or full receiver does.
- The peer has ignored new connections for `SILENT_TICKS`, and has now answered one. Packet loss and an MTU mismatch do
  not look like that, and the storage servers have seen such an outage too, so that they keep their replicas in sync.
- TCP would wait for more than `TOLERATED_WAIT_S`. Otherwise, the old connection is back sooner than a new one.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from plasmacloud.cluster.roles import API_PORT, DISK_PORT, METRICS_PORT, OBJECTS_PORT, PEER_PORT, STORE_PORT

TICK_S: Final = 0.2
SILENT_TICKS: Final = 7
TOLERATED_WAIT_S: Final = 1.0
_PEER_PORTS: Final = frozenset({STORE_PORT, PEER_PORT, DISK_PORT, OBJECTS_PORT + 1, METRICS_PORT + 1})
"""The protocols that repeat their unanswered requests. A migration or an image transfer would fail, and so it waits."""
_PUBLIC_PORTS: Final = frozenset({API_PORT, OBJECTS_PORT, METRICS_PORT})
"""Only our own connections to these ports count, such as those to another site. A user's client may not retry."""
_CEPH_PORTS: Final = frozenset({3300, 6789, *range(6800, 7301)})


class Path(NamedTuple):
    """A local and a remote IP address."""

    source: str
    destination: str


class Stall(NamedTuple):
    """A connection whose peer does not acknowledge. TCP tries again in ``wait_s``; ``handle`` identifies the socket."""

    path: Path
    service_port: int
    wait_s: float
    handle: bytes


def service_port(local_port: int, remote_port: int, *, is_qemu: bool = False) -> int | None:
    """Return the server's port of a connection that may be reset, or None for any other connection.

    QEMU also owns the connections that its guest makes through the ``user`` network, so only those to disks count.
    """
    if is_qemu:
        return remote_port if remote_port == DISK_PORT or remote_port in _CEPH_PORTS else None
    if local_port in _PEER_PORTS or local_port in _PUBLIC_PORTS:  # Behind NAT, a client may have any port.
        return local_port if local_port in _PEER_PORTS else None
    is_ours = remote_port in _PEER_PORTS or remote_port in _PUBLIC_PORTS or remote_port in _CEPH_PORTS
    return remote_port if is_ours else None


class Outages:
    """The paths with stalled connections. Time is counted in ticks, so a frozen observer gains no evidence."""

    def __init__(self) -> None:
        self.probes: dict[Path, int] = {}
        """The port to probe on each such path until the next tick. Our own service's port is open on the peer too."""
        self._silent_ticks: dict[Path, int] = {}
        self._survivors: set[bytes] = set()  # the connections that have not recovered since an outage ended

    def tick(self, stalls: Iterable[Stall], answered: Collection[Path]) -> list[Stall]:
        """Return the connections to reset. ``answered`` has the paths whose probes were accepted or refused."""
        stalls = list(stalls)
        returned = {path for path in answered if self._silent_ticks.get(path, 0) >= SILENT_TICKS}
        self._silent_ticks = {path: self._silent_ticks.get(path, 0) + 1 for path in self.probes if path not in answered}
        self.probes = {stall.path: stall.service_port for stall in stalls if stall.path not in answered}
        survivors = [stall for stall in stalls if stall.path in returned or stall.handle in self._survivors]
        self._survivors = {stall.handle for stall in survivors}
        return [stall for stall in survivors if stall.path in answered and stall.wait_s > TOLERATED_WAIT_S]
