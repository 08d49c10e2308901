"""The data from which all pages are rendered."""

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


class PageContext(msgspec.Struct, frozen=True, kw_only=True):
    """The state shown by the pages. ``events`` are events, newest first; ``warnings`` are doctor warnings."""

    snapshot: Snapshot
    overview: Overview
    events: tuple[TimedEvent, ...] = ()
    warnings: tuple[Advice, ...] = ()
