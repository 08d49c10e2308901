"""Estimates which blocks reflinked files have in common.

A large file with scattered writes has millions of extents, so only a few hundred offsets are looked up. They are the
same in every file, because a reflink here always keeps a block's offset.
"""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from plasmacloud.base.files.sparse_files import physical_offset

_BLOCK_BYTES: Final = 4096
_SPACING: Final = 24
"""The distance to the next sample is the offset divided by this, so a file of 4 TiB has about 450."""

Owner = TypeVar("Owner", bound=Hashable)


class Portion(NamedTuple):
    """The shares of a file's allocated bytes that no earlier file of its owner has, and of those that others have."""

    added: float = 1.0
    foreign: float = 0.0


def apportion(files: Iterable[tuple[Owner, Path]]) -> dict[Path, Portion]:
    """Compare files of one file system. Those whose extents cannot be listed, as on ZFS, are left out."""
    samples: dict[Path, tuple[Owner, list[tuple[int, int]]]] = {}
    first_holders = defaultdict[int, dict[Owner, Path]](dict)  # by physical offset
    for owner, path in files:
        with contextlib.suppress(OSError):
            samples[path] = owner, list(_sample(path))
            for position, _ in samples[path][1]:
                first_holders[position].setdefault(owner, path)
    portions = {}
    for path, (owner, points) in samples.items():
        added = Counter[bool]()  # by whether another owner has the block
        for position, weight in points:
            if not position or first_holders[position][owner] == path:
                added[position > 0 and len(first_holders[position]) > 1] += weight
        if total := sum(weight for _, weight in points):
            portions[path] = Portion(added.total() / total, added[True] / total)
    return portions


def _sample(path: Path) -> Iterator[tuple[int, int]]:
    """Yield physical offsets, each with the number of blocks that it stands for."""
    block, status = 0, path.stat()
    heaviest = 1 + status.st_blocks * 512 // _BLOCK_BYTES // _SPACING  # No single sample decides for a sparse file.
    with path.open("rb", buffering=0) as file:
        while block * _BLOCK_BYTES < status.st_size:
            step = 1 + block // _SPACING
            if (position := physical_offset(file.fileno(), block * _BLOCK_BYTES)) is not None:
                yield position, min(step, heaviest)
            block += step
