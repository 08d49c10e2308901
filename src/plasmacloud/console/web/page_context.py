"""The data from which all pages are rendered."""

import msgspec

from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.overview import Overview
from plasmacloud.operations.health.snapshot import Snapshot


class Happening(msgspec.Struct, frozen=True, kw_only=True):
    """A timestamped event of a host, pool or VM (``kind``)."""

    at_ns: int
    kind: str
    name: str
    what: str


class Scene(msgspec.Struct, frozen=True, kw_only=True):
    """The state shown by the pages. ``happenings`` are events, newest first; ``troubles`` are doctor warnings."""

    snapshot: Snapshot
    overview: Overview
    happenings: tuple[Happening, ...] = ()
    troubles: tuple[Advice, ...] = ()
