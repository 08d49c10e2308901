"""A set of chunk names that takes about one bit for each. A disk of 4 TiB has a million chunks. No I/O."""

from collections.abc import Callable, Collection, Iterable, Iterator, MutableSet
from typing import Annotated, Any, Final

import msgspec
import zstandard
from msgspec import Meta

_GROUP: Final = 4096

Masks = dict[Annotated[str, Meta(pattern=r"^[\w-]+/\d+$")], Annotated[str, Meta(pattern=r"^[0-9a-f]+$")]]
"""A stored `ChunkSet`. In the hexadecimal value of ``BACKUP/FIRST``, bit N stands for the chunk number FIRST + N."""


class ChunkSet(MutableSet[str]):
    """Names of the form ``BACKUP/NUMBER``. No other string is ever a member."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._groups: dict[tuple[str, int], int] = dict(names._groups) if isinstance(names, ChunkSet) else {}
        for name in () if isinstance(names, ChunkSet) else names:
            self.add(name)

    @classmethod
    def decode(cls, masks: Masks) -> "ChunkSet":
        return cls._of((_locate(first)[0], int(bits, 16)) for first, bits in masks.items())

    def encode(self) -> Masks:
        return {f"{backup}/{first}": f"{bits:x}" for (backup, first), bits in self._groups.items() if bits}

    @property
    def backups(self) -> set[str]:
        """The backups that have stored these chunks."""
        return {backup for (backup, _), bits in self._groups.items() if bits}

    def stored_by(self, backups: Collection[str]) -> "ChunkSet":
        return self._of(each for each in self._groups.items() if each[0][0] in backups)

    def renamed(self, rename: Callable[[str], str]) -> "ChunkSet":
        """Return the set with another name for each of its `backups`."""
        result = ChunkSet()
        for (backup, first), bits in self._groups.items():
            group = rename(backup), first
            result._groups[group] = result._groups.get(group, 0) | bits
        return result

    def add(self, value: str) -> None:
        group, bit = _locate(value)
        self._groups[group] = self._groups.get(group, 0) | bit

    def discard(self, value: str) -> None:
        group, bit = _locate(value)
        self._groups[group] = self._groups.get(group, 0) & ~bit

    def __contains__(self, value: object) -> bool:
        group, bit = _locate(str(value))
        return bool(self._groups.get(group, 0) & bit)

    def __iter__(self) -> Iterator[str]:
        for (backup, first), bits in sorted(self._groups.items()):
            yield from (f"{backup}/{number}" for number, bit in enumerate(f"{bits:b}"[::-1], first) if bit == "1")

    def __len__(self) -> int:
        return sum(bits.bit_count() for bits in self._groups.values())

    def __sub__(self, other: Iterable[Any]) -> "ChunkSet":
        theirs = ChunkSet(other)._groups
        return self._of((group, bits & ~theirs.get(group, 0)) for group, bits in self._groups.items())

    def __or__(self, other: Iterable[Any]) -> "ChunkSet":
        ours = self._groups
        return self._of(
            [*ours.items(), *((at, bits | ours.get(at, 0)) for at, bits in ChunkSet(other)._groups.items())]
        )

    @classmethod
    def _of(cls, groups: Iterable[tuple[tuple[str, int], int]]) -> "ChunkSet":
        result = cls()
        result._groups = {group: bits for group, bits in groups if bits}
        return result


def pack_list(chunks: Masks | list[str]) -> bytes:
    """Return the content of a file that lists chunks."""
    return zstandard.ZstdCompressor(write_checksum=True).compress(msgspec.json.encode(chunks))


def unpack_list(data: bytes | None) -> ChunkSet | None:
    """Return the chunks that a file lists, or None if it is missing or corrupt."""
    try:
        listed = msgspec.json.decode(zstandard.decompress(data or b""), type=Masks | list[str])
    except (zstandard.ZstdError, msgspec.MsgspecError):
        return None
    return ChunkSet(listed) if isinstance(listed, list) else ChunkSet.decode(listed)


def _locate(name: str) -> tuple[tuple[str, int], int]:
    backup, _, number = name.partition("/")
    if not number.isdecimal():
        return (backup, 0), 0
    return (backup, int(number) // _GROUP * _GROUP), 1 << int(number) % _GROUP
