"""All conditions of a cluster: those that machines report, and those that follow from other records."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.operations.health.snapshot import Snapshot


def _reported(snapshot: Snapshot) -> Iterator[Condition]:
    for conditions in snapshot.inventory.conditions.values():
        yield from conditions


_FINDERS: Final[tuple[Callable[[Snapshot], Iterable[Condition]], ...]] = (
    # Only reported conditions affect placement. The others appear in the status alone.
    _reported,
)


def find_conditions(snapshot: Snapshot) -> list[Condition]:
    """Return all conditions, the most severe first."""
    effects = list(Effect)
    return sorted(
        (condition for finder in _FINDERS for condition in finder(snapshot)),
        key=lambda each: (not each.down, -effects.index(each.effect), each.machine, each.kind, each.subject),
    )
