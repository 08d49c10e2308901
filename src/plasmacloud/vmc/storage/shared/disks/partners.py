"""Chooses the few machines with which each machine shares disks. It does no I/O.

If replicas may go anywhere, almost every pair of machines holds both replicas of some disk. With a few *partners* each,
a double failure rarely takes a disk, but then takes more (Cidon et al., "Copysets", 2013). The pairs that already share
the most disks become partners, so no record is needed, and a machine that joins or leaves changes only its own pairs.
"""

import zlib
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import Final

PARTNERS: Final = 6
"""How many partners a machine should have. After its loss, each of them is a source of the rebuild."""
_FEWEST: Final = 3
"""A new machine gets this many even if all others have enough. That keeps the average at `PARTNERS`."""


def choose_partners(zones: Mapping[str, str], links: Iterable[tuple[str, str]]) -> dict[str, set[str]]:
    """Return the partners of each machine in ``zones``. ``links`` pairs the machines of primaries and secondaries."""
    shared = Counter((min(link), max(link)) for link in links)
    pairs = list(combinations(sorted(zones), 2))
    pairs = [(one, other) for one, other in pairs if not zones[one] or zones[one] != zones[other]] or pairs
    pairs.sort(key=lambda pair: (-shared[pair], zlib.crc32("/".join(pair).encode())))
    partners = {machine: set[str]() for machine in sorted(zones)}

    def join(one: str, other: str) -> None:
        partners[one].add(other)
        partners[other].add(one)

    for one, other in pairs:
        if len(partners[one]) < PARTNERS > len(partners[other]):
            join(one, other)
    for machine, own in partners.items():
        if len(own) < _FEWEST:
            free = [pair for pair in pairs if machine in pair and own.isdisjoint(pair)]
            free.sort(key=lambda pair: (-shared[pair], sum(len(partners[each]) for each in pair)))
            for pair in free[: _FEWEST - len(own)]:
                join(*pair)
    return partners
