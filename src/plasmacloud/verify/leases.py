"""Lease checks: keys must not expire early, the keys of one lease must expire together, and they must expire.

The store times a lease from when it *processed* a grant or renewal. The client only knows that this was between its
request and the response, which gives two bounds:

- The lease lasts at least its TTL after the last successful call was *sent*. A key that disappears earlier is a
  violation, whatever happened to the store.
- The lease may last its TTL after the *end* of the last call that may have been executed, or after a new leader took
  over, since that resets every lease. A key that disappears after that is late.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from enum import Enum
from itertools import pairwise

import msgspec

from plasmacloud.verify.history import Outcome
from plasmacloud.verify.watches import MessageKind, WatchMessage

PREFIX = "lab-lease/"
KEYS = 3
"""The number of keys attached to each lease."""
LOCK = "lab-lock"
"""The lock key. A lease holder acquires the lock by creating this key under its lease."""
_NS = 1_000_000_000


class Step(Enum):
    """The kind of call that a lease holder made."""

    GRANT = "grant"
    PUT = "put"
    RENEW = "renew"
    LOCK = "lock"


class LeaseCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """One call by a client that holds one lease. Times are CLOCK_MONOTONIC nanoseconds of the lab process.

    ``ttl_s`` is the TTL in the response. ``over`` means that the lease was not found. ``token`` is the revision at
    which the client acquired the lock, or 0 if another client held it.
    """

    trial: int
    client: int
    seq: int
    step: Step
    invoke_ns: int
    return_ns: int
    outcome: Outcome
    ttl_s: int = 0
    over: bool = False
    token: int = 0
    error: str = ""


def keys_of(holder: int) -> tuple[str, ...]:
    """Return the keys attached to a holder's lease."""
    return tuple(f"{PREFIX}{holder:04d}/{number}" for number in range(KEYS))


class LeaseFault(Enum):
    """The ways in which a lease can expire incorrectly."""

    EARLY = "early"
    APART = "apart"
    NEVER = "never"


class LeaseFinding(msgspec.Struct, frozen=True):
    """One violation by one lease."""

    fault: LeaseFault
    holder: int
    trial: int
    detail: str

    def __str__(self) -> str:
        return f"trial {self.trial}, lease {self.holder}: {self.detail}"


class LeaseResult(msgspec.Struct, frozen=True):
    """The result of the lease check.

    ``held`` counts the leases with keys, ``ended`` those whose keys were seen to expire, and ``renewed`` the successful
    renewals. ``late_ms`` is how far each lease exceeded its latest permitted expiry (0 if it did not), and
    ``overtime_ms`` is the same without the allowance for leader changes. Both are (trial, milliseconds) pairs.
    """

    held: int
    ended: int
    renewed: int
    late_ms: list[tuple[int, float]]
    overtime_ms: list[tuple[int, float]]
    findings: list[LeaseFinding]

    def of_kind(self, fault: LeaseFault) -> list[LeaseFinding]:
        return [finding for finding in self.findings if finding.fault is fault]


def check_leases(
    calls: Iterable[LeaseCall],
    messages: Iterable[WatchMessage],
    takeovers_ns: Sequence[int] = (),
    *,
    finished: bool = True,
) -> LeaseResult:
    """Compare the holders' calls with the deletions that watchers received.

    ``takeovers_ns`` are the latest times at which new leaders began to serve. ``finished`` means that all holders had
    stopped and every lease had time to expire.
    """
    by_holder: dict[int, list[LeaseCall]] = defaultdict(list)
    for call in calls:
        by_holder[call.client].append(call)
    gone = _deletions(messages)
    held = {
        h: made for h, made in by_holder.items() if any(c.step is Step.PUT and c.outcome is Outcome.OK for c in made)
    }
    late: list[tuple[int, float]] = []
    overtime: list[tuple[int, float]] = []
    findings: list[LeaseFinding] = []
    for holder, made in sorted(held.items()):
        ends = [gone[key] for key in keys_of(holder) if key in gone]
        findings += _judge(holder, made, ends, finished)
        if ends:
            heard_ns = min(at_ns for at_ns, _ in ends)
            for found, takeovers in ((late, takeovers_ns), (overtime, ())):
                over_ns = heard_ns - _can_last_until(made, heard_ns, takeovers)
                found.append((made[0].trial, max(0, over_ns) / 1e6))
    renewed = sum(c.step is Step.RENEW and c.outcome is Outcome.OK for made in held.values() for c in made)
    return LeaseResult(len(held), len(late), renewed, late, overtime, findings)


def check_lock(calls: Iterable[LeaseCall]) -> tuple[int, list[str]]:
    """Return how often the lock was acquired, and the cases in which another client certainly still held it."""
    every = list(calls)
    taken = sorted((call for call in every if call.token), key=lambda call: call.token)
    until_ns: dict[int, int] = defaultdict(int)  # by holder
    for call in every:
        if call.ttl_s:
            until_ns[call.client] = max(until_ns[call.client], call.invoke_ns + call.ttl_s * _NS)
    findings = []
    for one, two in pairwise(taken):
        if two.token == one.token:
            findings.append(f"leases {one.client} and {two.client} got the lock with the same token {one.token}")
        elif two.return_ns < until_ns[one.client]:
            left_ms = (until_ns[one.client] - two.return_ns) / 1e6
            findings.append(
                f"lease {two.client} got the lock at least {left_ms:.0f} ms before lease {one.client} expired"
            )
    return len(taken), findings


def _judge(
    holder: int, made: Sequence[LeaseCall], ends: Sequence[tuple[int, int]], finished: bool
) -> list[LeaseFinding]:
    findings = []

    def wrong(fault: LeaseFault, detail: str) -> None:
        findings.append(LeaseFinding(fault, holder, made[0].trial, detail))

    certain_ns = max((call.invoke_ns + call.ttl_s * _NS for call in made if call.ttl_s), default=0)
    if ends and min(at_ns for at_ns, _ in ends) < certain_ns:
        early_ms = (certain_ns - min(at_ns for at_ns, _ in ends)) / 1e6
        wrong(LeaseFault.EARLY, f"its keys were deleted at least {early_ms:.0f} ms early")
    for call in made:
        before = [each.invoke_ns + each.ttl_s * _NS for each in made if each.ttl_s and each.return_ns <= call.invoke_ns]
        if call.over and before and call.return_ns < max(before):
            left_ms = (max(before) - call.return_ns) / 1e6
            wrong(LeaseFault.EARLY, f"reported as expired at least {left_ms:.0f} ms early")
            break
    if ends and (len(ends) < KEYS or len({revision for _, revision in ends}) > 1):
        revisions = ", ".join(str(revision) for _, revision in ends)
        wrong(LeaseFault.APART, f"{len(ends)} of {KEYS} keys were deleted, at revisions {revisions}")
    if finished and not ends:
        wrong(LeaseFault.NEVER, "no watcher saw its keys expire")
    return findings


def _can_last_until(made: Iterable[LeaseCall], heard_ns: int, takeovers_ns: Sequence[int]) -> int:
    """Return the latest time at which the lease's keys may still exist."""
    ttl_ns = max(call.ttl_s for call in made) * _NS
    renewals = [call for call in made if call.step in (Step.GRANT, Step.RENEW)]
    asked = [call.return_ns for call in renewals if call.outcome is not Outcome.FAIL and not call.over]
    return max([*asked, *(at_ns for at_ns in takeovers_ns if at_ns <= heard_ns)]) + ttl_ns


def _deletions(messages: Iterable[WatchMessage]) -> dict[str, tuple[int, int]]:
    """Map each deleted key to the time at which its deletion was first received, and to its revision."""
    found: dict[str, tuple[int, int]] = {}
    for message in messages:
        if message.said is MessageKind.EVENTS:
            for event in message.events:
                if event.value is None and (event.key not in found or message.at_ns < found[event.key][0]):
                    found[event.key] = message.at_ns, event.revision
    return found
