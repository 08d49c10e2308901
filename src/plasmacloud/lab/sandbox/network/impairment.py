"""What a bad line does to what passes on it: it comes late, in part, or slowly. Pure; time is an argument."""

import random
from collections.abc import Hashable, Mapping
from typing import Final, TypeVar

import msgspec

K = TypeVar("K", bound=Hashable)
_BUFFER_S: Final = 1.0
"""What would wait longer for its turn on a narrow line does not fit into the buffer in front of it."""


class Impairment(msgspec.Struct, frozen=True):
    """Of one way. ``loss``: the share of pieces that never arrive. ``bytes_per_s``: 0 for no limit."""

    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    loss: float = 0.0
    bytes_per_s: int = 0

    def __str__(self) -> str:
        jitter = f" +- {self.jitter_ms:g}" if self.jitter_ms else ""
        said = (
            f"{self.delay_ms:g}{jitter} ms late" if self.delay_ms else "",
            f"{self.loss:.0%} lost" if self.loss else "",
            f"{self.bytes_per_s / 1000:g} kB/s" if self.bytes_per_s else "",
        )
        return ", ".join(filter(None, said))


class Carried(msgspec.Struct):
    """What has passed on an impaired way so far, and what was lost there."""

    packets: int = 0
    bytes: int = 0
    lost: int = 0


class Lines(msgspec.Struct, frozen=True):
    """What a `relay` has to carry. ``ports``: the switch's port for each host's number. ``ways``: by the numbers of two
    hosts, ``1>2``."""

    ports: dict[int, str]
    ways: dict[str, Impairment]


class Line:
    """One way, and what is on it. Nothing overtakes anything."""

    def __init__(self, impairment: Impairment, rng: random.Random) -> None:
        self.impairment = impairment
        self._rng = rng
        self._free_s = 0.0  # when the last piece had been sent
        self._last_s = 0.0  # when it arrives
        self.carried = Carried()

    def loses(self, now_s: float) -> bool:
        """Whether the next piece is lost: by chance, or because the buffer is full."""
        lost = self._rng.random() < self.impairment.loss or self._free_s - now_s > _BUFFER_S
        self.carried.lost += lost
        return lost

    def arrival_s(self, now_s: float, size: int) -> float:
        """When a piece that is sent now arrives."""
        self.carried.packets += 1
        self.carried.bytes += size
        self._free_s = max(self._free_s, now_s)
        if self.impairment.bytes_per_s:
            self._free_s += size / self.impairment.bytes_per_s
        late_s = (self.impairment.delay_ms + self._rng.uniform(-1, 1) * self.impairment.jitter_ms) / 1e3
        self._last_s = max(self._last_s, self._free_s + max(0.0, late_s))
        return self._last_s


def lines_for(wanted: Mapping[K, Impairment], present: Mapping[K, Line], rng: random.Random) -> dict[K, Line]:
    """A line for each way. Those that are what they were go on, with what is on them."""
    found = {}
    for way, impairment in wanted.items():
        line = present.get(way)
        found[way] = line if line is not None and line.impairment == impairment else Line(impairment, rng)
    return found
