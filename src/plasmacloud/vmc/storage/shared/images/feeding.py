"""The calls with which a *feeder* sends a backup to the primary of a disk that is being restored live.

After `protocol.FeedDisk`, each frame of MessagePack is answered by one `Reply`. Every call may be repeated, and may run
beside any other, so a feeder keeps no state that has to outlive it.
"""

from typing import Final

import msgspec

from plasmacloud.vmc.storage.shared.images.protocol import READ_BYTES, Extent

MAX_FRAME_BYTES: Final = 2 * READ_BYTES

Wanted = tuple[str, int, int]
"""The volume, offset and length of a range that a guest waits for."""


class Poll(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Report progress, and wait a moment for `Reply.wanted` ranges other than the ``known`` ones.

    ``lost`` has the sorted ranges that this machine has failed to read, and ``readers`` names all machines with access
    to the destination. A feeder that ``resigns`` lets another one continue.
    """

    known: tuple[Wanted, ...] = ()
    done_bytes: int = 0
    total_bytes: int = 0
    problem: str = ""
    lost: dict[str, list[Extent]] = {}
    readers: tuple[str, ...] = ()
    resigns: bool = False


class ListMissing(msgspec.Struct, frozen=True, tag=True):
    """Ask for the `Reply.missing` ranges of a span, up to `Reply.end`. ``is_empty`` says that it has only zeros."""

    volume: str
    offset: int
    end: int
    is_empty: bool


class Fill(msgspec.Struct, frozen=True, tag=True):
    """Deliver the joined data of whole blocks, or zeros. Only data that ``is_wanted`` may use the space reserve."""

    volume: str
    ranges: list[Extent]
    data: bytes | None
    is_wanted: bool


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    problem: str = ""
    kind: str = ""  # of the problem; see `protocol.refusal_from`
    wanted: list[Wanted] = []
    missing: list[Extent] = []
    end: int = 0


Call = Poll | ListMissing | Fill
