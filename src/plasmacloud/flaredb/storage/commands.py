"""The commands in a region's Raft log, and its read requests, as MessagePack arrays.

Every command is idempotent. A new field needs a default, and an entry in `base.release_levels`.
"""

from typing import Final

import msgspec

from plasmacloud.flaredb.labels import SLOTS, LabelMatcher
from plasmacloud.flaredb.records import Tenant

OUTDATED: Final = b"?"
"""The result that tells a command's sender to refresh its cached regions and series IDs."""
FENCED: Final = b"!"
"""The prefix of an append's result if its sender assumes slots beyond the region's fence; see `node.split_fence`."""
LATER_EPOCH: Final = b"E"
"""The prefix of an append's result if the region has refused its epoch. The region's descriptor follows."""


class OutdatedEpoch(Exception):
    """A region has refused a read, because it has a later descriptor than the reader."""

    def __init__(self, descriptor: Tenant) -> None:
        super().__init__(f"tenant {descriptor.name} has reached epoch {descriptor.epoch}")
        self.descriptor = descriptor


class RegisterSeries(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Command that assigns IDs to series.

    The result has one int32 per key: its ID, or -1 if ``slots`` would exceed ``most`` series with a sample at or after
    ``active_ms``.

    The command also lowers the region's fence to the end of ``slots``, or raises it if ``lifts`` is the fence's
    version. Without keys, the result is the new version.
    """

    keys: list[bytes]
    at_ms: int
    slots: tuple[int, int]
    most: int
    active_ms: int = 0
    lifts: int = 0


class AppendSamples(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Command that appends samples encoded by `samples.pack_run`. The result is the expiry floor, if there is one.

    From the first command with ``last_wins`` on, the region's new samples replace earlier ones with the same timestamp.
    ``end_slot`` is where the sender assumes that the region ends. The samples are stored even if it is `FENCED`.
    With an ``epoch``, the sender has admitted the samples by the current retention, and no floor applies to them.
    """

    run: bytes
    histograms: list[bytes] = []
    last_wins: bool = False
    end_slot: int = 0
    epoch: int = 0


class DeleteSamples(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Command that deletes existing samples in a time range. A series that is certainly left empty is removed too."""

    keys: list[bytes]
    start: int
    end: int


class ExpireSamples(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Command that deletes the existing samples before ``floor_ms``. The result is the highest floor so far."""

    floor_ms: int


class FreezeRegion(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Command that makes a region read-only, so that it can be copied completely."""


class DescribeTenant(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Command that stores a descriptor if its epoch is higher. The result is the descriptor that is then stored."""

    descriptor: Tenant


class Selection(msgspec.Struct, frozen=True, array_like=True):
    """A read request for the series that match any selector and have samples from ``start`` to ``end`` inclusive.

    ``every`` and ``width`` are those of `TimeSpan`, unless ``keys_only`` is set.
    ``keys`` narrows the selection to these series. A region with a higher ``epoch`` raises `OutdatedEpoch`.

    With ``keys_only``, ``one_per`` names a label, or `LABEL_NAMES`, and the region needs to return only one series for
    each of its values. It needs no release level, because a store that ignores it returns a superset.
    """

    selectors: list[list[LabelMatcher]]
    start: int
    end: int
    most: int
    keys_only: bool = False
    slots: tuple[int, int] = (0, SLOTS)
    every: int = 0
    width: int = 0
    keys: list[bytes] | None = None
    epoch: int | None = None
    one_per: str | None = None


RegionCommand = RegisterSeries | AppendSamples | DeleteSamples | ExpireSamples | FreezeRegion | DescribeTenant
encode: Final = msgspec.msgpack.Encoder().encode
decode_command: Final = msgspec.msgpack.Decoder(RegionCommand).decode
decode_descriptor: Final = msgspec.msgpack.Decoder(Tenant).decode
