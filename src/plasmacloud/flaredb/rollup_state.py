"""The records in ChainFire that say which times a rollup covers. They are cursors of the rollup's target tenant.

::

    floor                   the expiry floor, as for every tenant
    rollup/SOURCE/EVERY     the time up to which the rollup is computed; it outlives the rollup's removal
    gaps/START-END          a time range whose samples expired before the rollup could take all of them in
    deletions/SOURCE/ID     a `Deletion` in the source that the retention job has yet to apply
"""

from dataclasses import dataclass, field

import msgspec

from plasmacloud.client import Client
from plasmacloud.flaredb.labels import LabelMatcher
from plasmacloud.flaredb.records import CURSORS, Rollup


class Deletion(msgspec.Struct, frozen=True):
    """A deletion of the matching series' samples from ``start`` to ``end`` inclusive."""

    selectors: list[list[LabelMatcher]]
    start: int
    end: int

    def intervals(self, every_ms: int) -> tuple[int, int]:
        """Return the start of the first and the end of the last rollup interval that the deletion touches."""
        return self.start // every_ms * every_ms, (self.end // every_ms + 1) * every_ms


@dataclass
class RollupState:
    """The records of one rollup. ``other_interval_ms`` is set if its target also has rollups at another interval."""

    floor_ms: int = 0
    done_ms: int = 0
    other_interval_ms: int = 0
    gaps: list[tuple[int, int]] = field(default_factory=list)
    deletions: dict[bytes, Deletion] = field(default_factory=dict)


async def read_state(client: Client, source: str, rollup: Rollup, timeout_s: float = 5.0) -> RollupState:
    """Read all records of a rollup at one revision."""
    prefix, state = f"{CURSORS}{rollup.into}/", RollupState()
    for record in await client.get(prefix, prefix=True, timeout=timeout_s):
        match record.key.decode().removeprefix(prefix).split("/"):
            case ["floor"]:
                state.floor_ms = int(record.value)
            case ["rollup", _, every] if int(every) != rollup.every_ms:  # Releases up to 0.3.0 allowed this.
                state.other_interval_ms = int(every)
                state.gaps.append((0, int(record.value)))
            case ["rollup", name, _] if name == source:
                state.done_ms = int(record.value)
            case ["gaps", span]:
                start, end = span.split("-")
                state.gaps.append((int(start), int(end)))
            case ["deletions", name, _] if name == source:
                state.deletions[record.key] = msgspec.json.decode(record.value, type=Deletion)
    return state


async def read_time(client: Client, key: str, timeout_s: float = 5.0) -> int:
    """Return the time that a cursor holds, or 0 if it is missing."""
    record = (await client.get(key, timeout=timeout_s)).first
    return 0 if record is None else int(record.value)


async def used_targets(client: Client, source: str) -> set[str]:
    """Return the tenants that hold rollups of ``source``, including rollups that have been removed."""
    records = await client.get(CURSORS, prefix=True, keys_only=True)
    paths = (record.key.decode().removeprefix(CURSORS).split("/") for record in records)
    return {path[0] for path in paths if path[1:3] == ["rollup", source]}


async def note_gap(client: Client, rollup: Rollup, start: int, end: int) -> None:
    """Record that the rollup may lack samples from ``start`` up to ``end``, unless that range is empty."""
    if start < end:
        await client.put(f"{CURSORS}{rollup.into}/gaps/{start}-{end}", "")


def done_key(source: str, rollup: Rollup) -> str:
    return f"{CURSORS}{rollup.into}/rollup/{source}/{rollup.every_ms}"


def deletions_prefix(source: str, target: str) -> str:
    return f"{CURSORS}{target}/deletions/{source}/"
