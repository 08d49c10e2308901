"""What somebody is told who does not look: matters that last, and that they are over. Pure.

Clouds heal themselves all the time, and nobody wants to be woken for that. So a matter is told only when it has lasted,
and its end when it has stayed away. The loss of a host is told at once, and how it went.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.incidents import Incident, Way
from plasmacloud.operations.health.overview import Overview
from plasmacloud.operations.health.verdict import clock

LASTS_S: Final = 10.0
AWAY_S: Final = 30.0


class Notice(msgspec.Struct, frozen=True, kw_only=True):
    """``text``: all of it in a sentence. ``kind``: down, warning, over, or news, which asks for nothing."""

    kind: str
    subject: str
    text: str
    command: str = ""


class Told(msgspec.Struct, frozen=True, kw_only=True):
    """What was told already, as the next one to tell needs it. ``matters``: sentences by key, until they are over.

    ``losses_ns``: of hosts, up to which moment they were told; ``loss``: of the one that was still under way.
    """

    matters: dict[str, str] = {}
    losses_ns: int = 0
    loss: str = ""
    leader: str = ""


class Teller:
    """Asked again and again. ``told``: by whoever did this before."""

    def __init__(self, told: Told | None, now_ns: int) -> None:
        self.told = told or Told(losses_ns=now_ns)
        self._since: dict[str, float] = {}  # matters that are not told yet
        self._away: dict[str, float] = {}  # those that were told, and are not there

    def look(self, now: Overview, troubles: Iterable[Advice], now_s: float) -> list[Notice]:
        """What is to be told now; it counts as told from here on."""
        return [
            *self._of_losses(now.incidents, now.now_ns),
            *self._of_matters([*now.advice, *troubles], now_s),
            *self._of_leader(now),
        ]

    def _of_losses(self, incidents: Iterable[Incident], now_ns: int) -> Iterator[Notice]:
        for incident in sorted(incidents, key=lambda each: each.detected_ns):
            if not incident.detected_ns or not any(each.placed_ns for each in incident.returns):
                continue  # nobody had to move: what there is to say is a matter
            if incident.id == self.told.loss and not incident.under_way:
                self._note(loss="")
                yield _after(incident)
            elif incident.detected_ns > self.told.losses_ns:
                self._note(losses_ns=incident.detected_ns, loss=incident.id if incident.under_way else "")
                yield _during(incident, now_ns) if incident.under_way else _after(incident)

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
                yield Notice(kind="over", subject=key.partition(": ")[0], text=f"Over: {text}")

    def _of_leader(self, now: Overview) -> Iterator[Notice]:
        leader = now.store.leader if now.store is not None else ""
        if not leader or leader == self.told.leader:
            return
        before = self.told.leader
        self._note(leader=leader)
        if before:
            yield Notice(kind="news", subject="the store", text=f"{leader} leads the store now, in place of {before}")

    def _note(self, **changes: object) -> None:
        self.told = msgspec.structs.replace(self.told, **changes)


def _during(incident: Incident, now_ns: int) -> Notice:
    moving = sum(each.way in (Way.MOVING, Way.BACK) for each in incident.returns)
    text = f"{incident.what} {clock(now_ns - incident.began_ns)} ago: {_vms(moving)} start elsewhere"
    return Notice(kind="down", subject=incident.host, text=text, command="plasma status --watch")


def _after(incident: Incident) -> Notice:
    waiting = sum(each.way is Way.WAITS for each in incident.returns)
    text = f"{incident.what}: {_vms(incident.back)} ran elsewhere after {clock(incident.took_ns)}"
    if waiting:
        text += f"; {waiting} cannot"
    return Notice(kind="down" if waiting else "over", subject=incident.host, text=text, command="plasma status")


def _vms(count: int) -> str:
    return "1 VM" if count == 1 else f"{count} VMs"
