"""Ethernet forwarding with MAC learning, for one network on one host.

Frames for unknown addresses are flooded to all ports. The hosts form a full mesh, so a frame from one host is never
forwarded to another, which prevents loops.
"""

from collections import Counter
from collections.abc import Collection
from typing import Final, Generic, Protocol, TypeVar

GUEST_ADDRESSES: Final = 64
"""The most MAC addresses learned per guest: enough for bridges inside it, but not to fill the table."""
HOST_ADDRESSES: Final = 16_384
MIN_FRAME: Final = 14  # both addresses and a type


class Port(Protocol):
    """A switch port that leads to a guest or a host."""

    @property
    def to_host(self) -> bool:
        """Whether the port leads to a host (another one or this one). Frames never pass between two such ports."""
        ...


P = TypeVar("P", bound=Port)


class Segment(Generic[P]):
    """The local ports and MAC address table of one network."""

    def __init__(self) -> None:
        self.ports: set[P] = set()
        self._behind: dict[bytes, P] = {}
        self._learned: Counter[P] = Counter()

    def route(self, frame: bytes, source: P) -> Collection[P]:
        """Learn the sender's address, and return the ports to which a frame from ``source`` goes."""
        assert len(frame) >= MIN_FRAME
        sender = frame[6:12]
        if self._behind.get(sender) is not source:
            self._learn(sender, source)
        if not frame[0] & 1:  # unicast
            there = self._behind.get(frame[:6])
            if there is not None:
                return () if there is source or (there.to_host and source.to_host) else (there,)
        return [port for port in self.ports if port is not source and not (port.to_host and source.to_host)]

    def _learn(self, address: bytes, port: P) -> None:
        if address[0] & 1 or self._learned[port] >= (HOST_ADDRESSES if port.to_host else GUEST_ADDRESSES):
            return
        if (before := self._behind.get(address)) is not None:
            self._learned[before] -= 1
        self._behind[address] = port
        self._learned[port] += 1

    def remove(self, port: P) -> None:
        """Remove a port and the addresses learned on it."""
        self.ports.discard(port)
        if self._learned.pop(port, 0):
            self._behind = {address: there for address, there in self._behind.items() if there is not port}

    def forget(self) -> None:
        """Clear the MAC address table, since addresses may have moved or gone silently."""
        self._behind.clear()
        self._learned.clear()
