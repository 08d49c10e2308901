"""What a region's log has, and what a region is asked: arrays in MessagePack. Every command may be repeated."""

from typing import Final

import msgspec

from plasmacloud.flaredb.labels import SLOTS, LabelMatcher

OUTDATED: Final = b"?"
"""The result of a command whose sender has to look again at the regions, and at the IDs of his series."""


class RegisterSeries(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The result has an int32 for each key: its ID, or -1 where the ``slots`` would have more than ``most`` series."""

    keys: list[bytes]
    at_ms: int
    slots: tuple[int, int]
    most: int


class AppendSamples(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """See `samples.pack_run`. The result is the time before which all has expired, if there is one."""

    run: bytes


class DeleteSamples(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Those that are there by now. A series that is left with none for certain goes, too."""

    keys: list[bytes]
    start: int
    end: int


class ExpireSamples(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """There is nothing before this time any more."""

    floor_ms: int


class FreezeRegion(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """It takes no more samples, and can be copied to the end."""


class Selection(msgspec.Struct, frozen=True, array_like=True):
    """The series that fit one of the selectors and have samples from ``start`` to ``end``, both included."""

    selectors: list[list[LabelMatcher]]
    start: int
    end: int
    most: int
    keys_only: bool = False
    slots: tuple[int, int] = (0, SLOTS)


RegionCommand = RegisterSeries | AppendSamples | DeleteSamples | ExpireSamples | FreezeRegion
encode: Final = msgspec.msgpack.Encoder().encode
decode_command: Final = msgspec.msgpack.Decoder(RegionCommand).decode
