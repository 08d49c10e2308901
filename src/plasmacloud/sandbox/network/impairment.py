"""A model of an impaired link with delay, loss and limited bandwidth. No I/O: time is an argument."""

import random
from collections.abc import Hashable, Mapping
from typing import Final, TypeVar

import msgspec

K = TypeVar("K", bound=Hashable)
_BUFFER_S: Final = 1.0
"""The queue length of a rate-limited link. A packet that would wait longer is dropped."""


class Impairment(msgspec.Struct, frozen=True):
    """The impairment of one link. ``loss`` is the fraction of packets lost; a ``bytes_per_s`` of 0 is unlimited."""

    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    loss: float = 0.0
    bytes_per_s: int = 0

    def __str__(self) -> str:
        jitter = f" +- {self.jitter_ms:g}" if self.jitter_ms else ""
        said = (
            f"{self.delay_ms:g}{jitter} ms delay" if self.delay_ms else "",
            f"{self.loss:.0%} loss" if self.loss else "",
            f"{self.bytes_per_s / 1000:g} kB/s" if self.bytes_per_s else "",
        )
        return ", ".join(filter(None, said))


class Carried(msgspec.Struct):
    """The traffic that an impaired link has delivered and lost so far."""

    packets: int = 0
    bytes: int = 0
    lost: int = 0


class RelayConfig(msgspec.Struct, frozen=True):
    """The configuration of a `relay`.

    ``ports`` maps host numbers to switch ports. ``ways`` maps links, written with host numbers as ``1>2``, to
    impairments.
    """

    ports: dict[int, str]
    ways: dict[str, Impairment]


class ImpairedLink:
    """The transmission state of one impaired link. Packets are never reordered."""

    def __init__(self, impairment: Impairment, rng: random.Random) -> None:
        self.impairment = impairment
        self._rng = rng
        self._free_s = 0.0  # when the last packet finished sending
        self._last_s = 0.0  # when the last packet arrives
        self.carried = Carried()

    def loses(self, now_s: float) -> bool:
        """Return whether the next packet is lost, at random or because the queue is full."""
        lost = self._rng.random() < self.impairment.loss or self._free_s - now_s > _BUFFER_S
        self.carried.lost += lost
        return lost

    def arrival_s(self, now_s: float, size: int) -> float:
        """Account for a packet sent now, and return its arrival time."""
        self.carried.packets += 1
        self.carried.bytes += size
        self._free_s = max(self._free_s, now_s)
        if self.impairment.bytes_per_s:
            self._free_s += size / self.impairment.bytes_per_s
        late_s = (self.impairment.delay_ms + self._rng.uniform(-1, 1) * self.impairment.jitter_ms) / 1e3
        self._last_s = max(self._last_s, self._free_s + max(0.0, late_s))
        return self._last_s


def impaired_links(
    wanted: Mapping[K, Impairment], present: Mapping[K, ImpairedLink], rng: random.Random
) -> dict[K, ImpairedLink]:
    """Return the state for each link, keeping the existing state where the impairment is unchanged."""
    found = {}
    for way, impairment in wanted.items():
        line = present.get(way)
        found[way] = line if line is not None and line.impairment == impairment else ImpairedLink(impairment, rng)
    return found
