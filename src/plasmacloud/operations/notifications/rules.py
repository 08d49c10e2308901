"""Decide which notifications to send: problems that persist, and their resolution. No I/O.

A cluster heals itself all the time, and that should not wake anyone. A problem is therefore reported only after it has
persisted, and its resolution only after it has stayed away. A host loss is reported immediately, followed by its
outcome.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from plasmacloud.base.units import format_elapsed
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.outages import Outage, describe_outage
from plasmacloud.operations.health.overview import Overview
from plasmacloud.vmc.model.incidents import Incident, RecoveryState

LASTS_S: Final = 10.0
AWAY_S: Final = 30.0
_NAMED: Final = 3


class Notice(msgspec.Struct, frozen=True, kw_only=True):
    """A notification. ``text`` is a complete sentence. ``kind`` is down, warning, over (resolved) or news (FYI)."""

    kind: str
    subject: str
    text: str
    command: str = ""


class NotifierState(msgspec.Struct, frozen=True, kw_only=True):
    """What has already been reported, stored so that the next notifier can continue.

    ``matters``: the text of each unresolved problem, by key. ``losses_ns``: host losses up to this time have been
    reported. ``loss``: the ID of an incident whose outcome is still to be reported. Outages up to
    ``outages_revision`` have been reported; it is None until a notifier has seen the history.
    """

    matters: dict[str, str] = {}
    losses_ns: int = 0
    loss: str = ""
    leader: str = ""
    outages_revision: int | None = None


class NotificationRules:
    """Turns successive overviews into notifications. ``told`` is the state left by the previous notifier."""

    def __init__(self, told: NotifierState | None, now_ns: int) -> None:
        self.told = told or NotifierState(losses_ns=now_ns)
        self._since: dict[str, float] = {}  # problems not yet reported, and when they appeared
        self._away: dict[str, float] = {}  # reported problems that have disappeared, and when
        self._unreported: tuple[int, float] | None = None  # the revision of an outage, and when it appeared

    def look(self, now: Overview, troubles: Iterable[Advice], now_s: float) -> list[Notice]:
        """Return the notifications that are due, and mark them as sent."""
        return [
            *self._of_losses(now.incidents, now.now_ns),
            *self._of_outages(now.outages, now_s),
            *self._of_matters([*now.advice, *troubles], now_s),
            *self._of_leader(now),
        ]

    def _of_losses(self, incidents: Iterable[Incident], now_ns: int) -> Iterator[Notice]:
        for incident in sorted(incidents, key=lambda each: each.detected_ns):
            if not incident.detected_ns or not any(each.placed_ns for each in incident.returns):
                continue  # no VM had to move; any problem is reported as advice
            if incident.id == self.told.loss and not incident.under_way:
                self._note(loss="")
                yield _after(incident)
            elif incident.detected_ns > self.told.losses_ns:
                self._note(losses_ns=incident.detected_ns, loss=incident.id if incident.under_way else "")
                yield _during(incident, now_ns) if incident.under_way else _after(incident)

    def _of_outages(self, outages: Sequence[Outage], now_s: float) -> Iterator[Notice]:
        """Report outages once all hosts have had time to record their part. Those that end together share a notice."""
        newest, reported = max((each.revision for each in outages), default=0), self.told.outages_revision
        if reported is None:
            self._note(outages_revision=newest)
        elif newest > reported:
            revision, since_s = self._unreported = self._unreported or (newest, now_s)
            if now_s - since_s < LASTS_S:
                return
            self._unreported = None
            self._note(outages_revision=revision)
            due = sorted((it for it in outages if reported < it.revision <= revision), key=lambda it: bool(it.host))
            if due:
                more = [f"{len(due) - _NAMED} more"] * (len(due) > _NAMED)
                text = "; ".join([*map(describe_outage, due[:_NAMED]), *more])
                yield Notice(kind="over", subject=due[0].host or "the cluster", text=text, command="plasma status")

    def _of_matters(self, advice: list[Advice], now_s: float) -> Iterator[Notice]:
        there = {f"{each.subject}: {each.command}": each for each in advice}
        for key, each in there.items():
            self._away.pop(key, None)
            if key in self.told.matters:
                continue
            if now_s - self._since.setdefault(key, now_s) >= LASTS_S:
                text = f"{each.subject} {each.says}"
                del self._since[key]
                self._note(matters={**self.told.matters, key: text})
                kind = "down" if each.down else "warning"
                yield Notice(kind=kind, subject=each.subject, text=text, command=each.command)
        self._since = {key: at_s for key, at_s in self._since.items() if key in there}
        for key in self.told.matters.keys() - there.keys():
            if now_s - self._away.setdefault(key, now_s) >= AWAY_S:
                text = self.told.matters[key]
                del self._away[key]
                self._note(matters={other: said for other, said in self.told.matters.items() if other != key})
                yield Notice(kind="over", subject=key.partition(": ")[0], text=f"Resolved: {text}")

    def _of_leader(self, now: Overview) -> Iterator[Notice]:
        leader = now.store.leader if now.store is not None else ""
        if not leader or leader == self.told.leader:
            return
        before = self.told.leader
        self._note(leader=leader)
        if before:
            yield Notice(kind="news", subject="the store", text=f"{leader} replaced {before} as store leader")

    def _note(self, **changes: object) -> None:
        self.told = msgspec.structs.replace(self.told, **changes)


class StoreOutage:
    """Turns one machine's attempts to read from the store into notifications."""

    def __init__(self, machine: str) -> None:
        self._machine = machine
        self._since_s: float | None = None
        self._reported = False

    def look(self, asked_s: float, now_s: float, *, answers: bool) -> list[Notice]:
        """Record an attempt that began at ``asked_s``, and return the notifications that are due."""
        since_s = asked_s if self._since_s is None else self._since_s
        self._since_s = None if answers else since_s
        if answers and self._reported:
            self._reported = False
            took = format_elapsed(int((now_s - since_s) * 1e9))
            text = f"Resolved: {self._machine} reaches the store again after {took}"
            return [Notice(kind="over", subject="the store", text=text)]
        if not answers and not self._reported and now_s - since_s >= LASTS_S:
            self._reported = True
            text = f"The store has no quorum, or {self._machine} cannot reach it: no VM can fail over or be changed"
            return [Notice(kind="down", subject="the store", text=text, command="plasma status")]
        return []


def _during(incident: Incident, now_ns: int) -> Notice:
    moving = sum(each.way in (RecoveryState.MOVING, RecoveryState.BACK) for each in incident.returns)
    text = f"{incident.what} {format_elapsed(now_ns - incident.began_ns)} ago: {_vms(moving)} restarting elsewhere"
    return Notice(kind="down", subject=incident.host, text=text, command="plasma status --watch")


def _after(incident: Incident) -> Notice:
    waiting = sum(each.way is RecoveryState.WAITS for each in incident.returns)
    text = f"{incident.what}: {_vms(incident.back)} ran elsewhere after {format_elapsed(incident.took_ns)}"
    if waiting:
        text += f"; {waiting} could not be placed"
    return Notice(kind="down" if waiting else "over", subject=incident.host, text=text, command="plasma status")


def _vms(count: int) -> str:
    return "1 VM" if count == 1 else f"{count} VMs"
