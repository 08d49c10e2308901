"""What all pages of one moment are drawn from."""

import msgspec

from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.overview import Overview
from plasmacloud.operations.health.snapshot import Snapshot


class Happening(msgspec.Struct, frozen=True, kw_only=True):
    """Something that has happened to a host, a pool or a VM (``kind``)."""

    at_ns: int
    kind: str
    name: str
    what: str


class Scene(msgspec.Struct, frozen=True, kw_only=True):
    """``happenings``: the newest first. ``troubles``: what will hurt if nobody does anything, as `checkup` has it."""

    snapshot: Snapshot
    overview: Overview
    happenings: tuple[Happening, ...] = ()
    troubles: tuple[Advice, ...] = ()
