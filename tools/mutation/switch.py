"""The switches of an instrumented copy of the sources, beside which this file is installed as ``mutation_switch``.

They are in shared memory, one byte for each site, so that they also apply to the servers that a test starts.
"""

import mmap
from pathlib import Path

_REACHED, _REMOVED = 1, 2

with Path(__file__).with_name("switches").open("r+b") as _file:
    _states = mmap.mmap(_file.fileno(), 0)


def is_removed(site: int) -> bool:
    _states[site] |= _REACHED
    return bool(_states[site] & _REMOVED)


def reset(removed: int | None = None) -> None:
    _states[:] = bytes(_REMOVED if site == removed else 0 for site in range(len(_states)))


def reached() -> list[int]:
    return [site for site, state in enumerate(_states[:]) if state & _REACHED]
