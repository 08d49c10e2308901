"""Outages: the incidents in which no VM failed over, derived from the hosts' records of their interruptions."""

from collections.abc import Iterable, Mapping
from statistics import median_low
from typing import Final, Literal

import msgspec

from plasmacloud.base.units import format_duration
from plasmacloud.vmc.model.interruptions import Interruption, InterruptionLog
from plasmacloud.vmc.model.records import GapKind

_KEPT_PER_KIND: Final = 20
_Kind = Literal["quorum", "power", "shutdown", "pause"]
_HEADLINES: Final = {
    "quorum": "The cluster lost its quorum",
    "power": "All hosts lost power or crashed",
    "shutdown": "All hosts were shut down",
}


class Outage(msgspec.Struct, frozen=True, kw_only=True):
    """A past outage of the cluster, or a pause of guests on ``host``. A higher ``revision`` was recorded later.

    ``took_ns`` is None if no clock could measure it. ``paused_ns`` is the longest pause of the ``paused_guests``.
    """

    kind: _Kind
    host: str = ""
    ended_ns: int
    took_ns: int | None
    paused_guests: int = 0
    paused_ns: int = 0
    revision: int

    @property
    def what(self) -> str:
        guests = "1 guest was" if self.paused_guests == 1 else f"{self.paused_guests} guests were"
        return _HEADLINES.get(self.kind, f"{guests} paused on {self.host}")


def find_outages(logs: Mapping[str, InterruptionLog]) -> list[Outage]:
    """Return the latest outages, newest first."""
    rest = [(host, entry) for host, log in logs.items() for entry in log.entries]
    outages = []
    for first in sorted((it for _, it in rest if it.first_revision), key=lambda it: -it.revision)[: 3 * _KEPT_PER_KIND]:
        shared = [(host, it) for host, it in rest if it.after_revision < first.first_revision <= it.revision]
        if any(it is first for _, it in shared):
            outages.append(_of_cluster(first, shared))
            rest = [(host, it) for host, it in rest if not it.after_revision < first.first_revision <= it.revision]
    outages += [
        Outage(
            kind="pause",
            host=host,
            ended_ns=it.ended_ns,
            took_ns=it.took_ns,
            paused_guests=it.guests,
            paused_ns=it.took_ns or 0,
            revision=it.revision,
        )
        for host, it in sorted(rest, key=lambda each: -each[1].revision)
        if it.kind is None
    ][:_KEPT_PER_KIND]
    return sorted(outages, key=lambda outage: -outage.revision)


def _of_cluster(first: Interruption, shared: list[tuple[str, Interruption]]) -> Outage:
    """Combine what the hosts have experienced of one outage.

    If a host kept running, the outage ended with the shortest gap. Otherwise only wall clocks span it. Their median
    ignores a clock that was reset, and a machine that had been off for longer or booted late.
    """
    gaps, pauses = [it for _, it in shared if it.kind], [(host, it) for host, it in shared if not it.kind]
    kind: _Kind = "power" if any(it.kind is GapKind.CRASH for it in gaps) else "shutdown"
    took_ns = _median(it.took_ns for it in gaps)
    if measured := [it.took_ns or 0 for it in gaps if it.kind is GapKind.STORE]:
        kind, took_ns = "quorum", min(measured)
    most_guests = {host: it.guests for host, it in sorted(pauses, key=lambda each: each[1].guests)}
    return Outage(
        kind=kind,
        ended_ns=median_low(it.ended_ns for it in gaps),
        took_ns=took_ns,
        paused_guests=sum(most_guests.values()),
        paused_ns=max((it.took_ns or 0 for _, it in pauses), default=0),
        revision=first.revision,
    )


def _median(values: Iterable[int | None]) -> int | None:
    known = [value for value in values if value is not None]
    return median_low(known) if known else None


def describe_outage(outage: Outage) -> str:
    """Return a sentence with the durations."""
    text = f"{outage.what} for {format_length(outage.took_ns)}"
    if outage.paused_guests and not outage.host:
        text += f", which paused {outage.paused_guests} of the guests for up to {format_length(outage.paused_ns)}"
    return text


def format_length(took_ns: int | None) -> str:
    return "an unknown time" if took_ns is None else format_duration(took_ns / 1e9, decimals=0)
