"""The data from which all pages are rendered."""

from collections.abc import Callable, Mapping

import msgspec

from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.overview import Overview
from plasmacloud.operations.health.snapshot import Snapshot


class TimedEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A timestamped event of a host, pool or VM (``kind``)."""

    at_ns: int
    kind: str
    name: str
    what: str


def _anything(_action: str, _name: str) -> bool:
    return True


class PageContext(msgspec.Struct, frozen=True, kw_only=True):
    """The state shown by the pages. ``events`` are events, newest first; ``warnings`` are doctor warnings."""

    snapshot: Snapshot
    overview: Overview
    events: tuple[TimedEvent, ...] = ()
    warnings: tuple[Advice, ...] = ()
    project: str = ""
    """The project chosen in the switcher, or empty for all projects that the user can see."""
    query: Mapping[str, str] = {}
    """The query parameters of the page's URL."""
    may: Callable[[str, str], bool] = _anything
    """Whether the user may perform an action on the object with the given full name."""
