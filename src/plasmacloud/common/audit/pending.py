"""The pure buffer of a process's unwritten audit events. Changes are due at once, and refusals are rate-limited.

A refused caller must not be able to fill the store, or to hide other refusals by flooding.

- Identical refusals are merged into one entry with a count, first over one second and then over ten minutes. A program
  that retries a wrong token for ever costs one entry every ten minutes.
- Up to `BUDGET` distinct refusals are listed, plus one more per minute, and the rest are only counted. Authenticated
  callers have a separate budget.

The worst flood therefore produces about three entries per minute, or two megabytes per day.
"""

from typing import Final, NamedTuple

import msgspec

from plasmacloud.common.audit.entries import AuditOutcome, Event

BUDGET: Final = 50
REFILL_S: Final = 60.0
GATHER_S: Final = 1.0
LATELY_S: Final = 600.0
MOST: Final = 500
"""The maximum number of events buffered while the store is down; more are only counted."""

_Kind = tuple[str, str, str, str, str]


class _Budget:
    """A token bucket for listed refusals that refills by one per minute."""

    def __init__(self) -> None:
        self._left = float(BUDGET)
        self._at_s = 0.0

    def spend(self, now_s: float) -> bool:
        """Take one token, and return whether there was one."""
        self._left = min(self._left + max(now_s - self._at_s, 0.0) / REFILL_S, BUDGET)
        self._at_s = now_s
        if self._left < 1:
            return False
        self._left -= 1
        return True


class _Refusal(NamedTuple):
    event: Event
    due_s: float


class Pending:
    """The unwritten audit events of one service."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._changes: list[Event] = []
        self._refusals: dict[_Kind, _Refusal] = {}
        self._listed: dict[_Kind, float] = {}  # when each kind was last listed; recent ones only
        self._budgets = {True: _Budget(), False: _Budget()}
        self._uncounted = {AuditOutcome.DONE: 0, AuditOutcome.REFUSED: 0}
        self._summed_s = 0.0

    def __len__(self) -> int:
        return len(self._changes) + len(self._refusals)

    def add_change(self, event: Event) -> None:
        """Queue a change, which is due immediately."""
        if len(self._changes) < MOST:
            self._changes.append(event)
        else:
            self._uncounted[AuditOutcome.DONE] += 1

    def add_refusal(self, event: Event) -> None:
        """Queue a refusal, merge it with an identical one, or only count it if the budget is exhausted."""
        kind = (event.who, event.address, event.what, event.request, event.why)
        if (like := self._refusals.get(kind)) is not None:
            more = msgspec.structs.replace(like.event, times=like.event.times + 1)
            self._refusals[kind] = like._replace(event=more)
        elif len(self) < MOST and self._budgets[bool(event.who)].spend(event.at_s):
            listed_s = self._listed.get(kind, -LATELY_S)
            self._refusals[kind] = _Refusal(event, max(event.at_s + GATHER_S, listed_s + LATELY_S))
        else:
            self._uncounted[AuditOutcome.REFUSED] += 1

    def due_in(self, now_s: float) -> float | None:
        """Return the seconds until the next write is due, or None if nothing is pending."""
        if self._changes:
            return 0.0
        due_s = [refusal.due_s for refusal in self._refusals.values()]
        if any(self._uncounted.values()):
            due_s.append(self._summed_s + REFILL_S)
        return max(min(due_s) - now_s, 0.0) if due_s else None

    def take(self, now_s: float, *, at_last: bool = False) -> list[Event]:
        """Remove and return the due events in time order, plus counts of dropped ones. ``at_last`` takes all."""
        due = {kind: refusal for kind, refusal in self._refusals.items() if at_last or refusal.due_s <= now_s}
        taken = sorted([*self._changes, *(refusal.event for refusal in due.values())], key=lambda event: event.at_s)
        if at_last or self._uncounted[AuditOutcome.DONE] or now_s >= self._summed_s + REFILL_S:
            taken += [self._sum(outcome, times, now_s) for outcome, times in self._uncounted.items() if times]
            self._uncounted = dict.fromkeys(self._uncounted, 0)
            self._summed_s = now_s
        self._changes = []
        self._refusals = {kind: refusal for kind, refusal in self._refusals.items() if kind not in due}
        lately = {kind: at_s for kind, at_s in self._listed.items() if at_s > now_s - LATELY_S}
        self._listed = lately | dict.fromkeys(due, now_s)
        return taken

    def _sum(self, outcome: AuditOutcome, times: int, now_s: float) -> Event:
        what = "events omitted by the rate limit"
        return Event(at_s=now_s, service=self._service, who="", what=what, outcome=outcome, times=times)
