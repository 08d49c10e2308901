"""The rule by which every component spreads its replicas across zones. It does no I/O.

A *zone* is a set of machines that can fail together, such as a rack or a room. The rule is: **the next replica goes to
the zone that has the fewest so far, and the component's own preference breaks ties.**

The zone of a machine that has none is the empty string. Such a machine shares a zone with no other, so the rule changes
nothing in a cluster without zones, and assigning zones one machine at a time never piles replicas on the first.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

from plasmacloud.base.errors import ConfigError

T = TypeVar("T")

_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9.-]{0,61}[a-z0-9])?")


def check_zone_name(zone: str) -> None:
    """Raise `ConfigError` unless this is a valid name for a zone."""
    if not _NAME.fullmatch(zone):
        hint = "use up to 63 lower-case letters, digits, '.' and '-', as in room-a"
        raise ConfigError(f"{zone!r} is not a valid zone name", hint=hint)


def crowding(zone: str, occupied: Iterable[str]) -> int:
    """Return how many replicas a new one in ``zone`` would fail together with. ``occupied`` has a zone per replica."""
    return sum(other == zone for other in occupied) if zone else 0


def spread_over_zones(candidates: Iterable[T], zone_of: Callable[[T], str], occupied: Iterable[str] = ()) -> list[T]:
    """Reorder candidates, given best first, so that every prefix of the result is spread as evenly as possible."""
    counts, ranked = Counter(occupied), []
    for candidate in candidates:
        zone = zone_of(candidate)
        ranked.append((counts[zone] if zone else 0, candidate))
        counts[zone] += 1
    return [candidate for _, candidate in sorted(ranked, key=lambda pair: pair[0])]


def spread_gain(source: str, target: str, staying: Iterable[str]) -> int:
    """Return a positive number if moving a replica between these zones improves the spread, a negative one if it hurts.

    The number is the decrease in pairs of replicas that share a zone, so a series of improving moves always ends.
    """
    zones = list(staying)
    return crowding(source, zones) - crowding(target, zones)


def shares_zone(occupied: Iterable[str]) -> bool:
    """Return whether any two replicas are in the same zone."""
    zones = [zone for zone in occupied if zone]
    return len(set(zones)) < len(zones)


def critical_zones(occupied: Iterable[str], needed: int) -> list[str]:
    """Return the occupied zones whose loss would leave fewer than ``needed`` replicas."""
    counts = Counter(occupied)
    return [zone for zone, count in counts.items() if zone and counts.total() - count < needed]
