"""The restart rule: the VMs of a host without a lease restart on evidence, or after patience. No I/O.

The lease times the steps that are cheap and reversible: the host pauses its guests, and disks change their primary. A
restart destroys a guest's memory, so it needs more than an expired lease.

=====================================================  ============================================================
what is known                                          the VMs restart
=====================================================  ============================================================
An operator has confirmed the death.                   at once, even while failover is suspended
The host has a lease again, in a new incarnation.      at once; it is not absent, see `HostState.RESTARTED`
Its keeper's port refuses, and its beacons ceased.     at once
Its two links fell silent, and its beacons ceased.     at once, unless another host's did too
Other hosts were cut off too.                          `outage_patience_s` after that outage, whatever links it has
Anything else.                                         when it has used up the cluster's restart delay
=====================================================  ============================================================

**Why two witnesses.** One firewall rule can refuse or drop all probes of a healthy host, and a restart of its
networking silences all its links. Such a host says so in its beacons (`vmc.host.checks.beacons`), which neither stops.
A switch port stops both probes and beacons, but only on one link, and it refuses nothing.

**The delay is a budget.** A host's earlier absences count against it until they are forgiven (`observed_times.Budget`),
so a host whose link flaps cannot keep its guests paused by returning for a moment.

**Why no answer of this rule can corrupt a disk or run a VM twice.** The rule only chooses when the controller proposes
a new generation. The proposal commits only if the host still has no lease (`ownership`), by which time the keeper has
paused every guest without a grant. The new guest starts only after the pool has fenced the old one, which the pool does
not do while a grant lasts. None of these steps takes the rule's word for anything. False evidence therefore costs a
needless restart, and missing evidence costs the delay.

**Why waiting is safe.** Until the proposal commits, the old generation is the only one. A host that returns reads the
owner record under its new lease, and resumes a guest only if the record still names it. The store orders that lease and
the proposal, so exactly one of them wins.

**Why the wait ends.** Each term below is a fixed time after an event that happens once per absence or shared outage.
Only a suspension, which expires by itself, postpones a restart indefinitely.
"""

import math
from enum import Enum, StrEnum
from typing import Final, NamedTuple

import msgspec

from plasmacloud.vmc.controller.next_step import Rules
from plasmacloud.vmc.controller.returning_hosts import STARTING_S
from plasmacloud.vmc.model.failover_settings import FailoverSettings

REJOIN_S: Final = 5.0
"""The time that a keeper gets to acquire a lease once the network and the store work again."""
RECONNECT_S: Final = 3.0
"""The time that a connection gets to recover from an interruption which the cluster's settings tolerate."""


class Reply(Enum):
    """What the probes of a host's keeper have shown."""

    NONE = "none"  # No probe has ended yet.
    SILENT = "silent"
    SILENT_ALONE = "silent-alone"  # All hosts with a lease answered at the same time, so the prober's links worked.
    ANSWERS = "answers"  # The machine is reachable, and its keeper may be alive.
    REFUSES = "refuses"  # Its keeper has exited, which no guest outlives, or a firewall rejects the probe.


class Beacon(Enum):
    """What the beacons of a host have shown."""

    UNHEARD = "unheard"  # They did not arrive while it had its lease either, as across a router.
    DISTRESS = "distress"  # It has outlived its connection to the store, or was taking its interfaces down.
    CEASED = "ceased"  # They ended without a warning.


class Reason(StrEnum):
    """Why a host's VMs restart when they do."""

    CONFIRMED = "an operator has confirmed that it is dead"
    SUSPENDED = "failover is suspended"
    KEEPER_GONE = "its machine answers, but its keeper is gone"
    LINKS_SILENT = "its redundant links fell silent together"
    DELAY = "its absences have used up the restart delay"
    SHARED_OUTAGE = "it has not returned from a shared outage"


class Absence(msgspec.Struct, frozen=True, kw_only=True):
    """What the controller knows about a host without a lease. All times are on its monotonic clock."""

    since_s: float
    confirmed_dead: bool = False
    had_redundant_links: bool = False
    """Whether the host's last record listed two independent links that worked, and its beacons arrived on two."""
    is_alone: bool = True
    """Whether no other host is absent. Links that fail together with another host's may share a switch."""
    reply: Reply = Reply.NONE
    beacon: Beacon = Beacon.UNHEARD
    spent_s: float = 0.0
    """The part of the restart delay that the host's earlier absences have used up."""
    reachable_again_s: float = -math.inf
    """When the machine answered after having been silent."""
    shared_outage_s: float = -math.inf
    """When the last shared outage from which this host has not returned was over for the others."""
    observer_rejoined_s: float = -math.inf
    """When the controller's own host regained a lease that it had lost. It is the present while that is lost."""
    observer_started_s: float = -math.inf
    """When the controller's own host got its first lease."""


class Restart(NamedTuple):
    """The time from which a host's VMs may restart elsewhere."""

    at_s: float
    reason: Reason


def restart_time(absence: Absence, settings: FailoverSettings, rules: Rules) -> Restart:
    """Return when the VMs of an absent host restart, unless it returns or more becomes known."""
    if absence.confirmed_dead:
        return Restart(absence.since_s, Reason.CONFIRMED)
    if settings.suspension is not None:
        return Restart(math.inf, Reason.SUSPENDED)
    evidence = _evidence(absence, settings)
    if evidence is Reason.KEEPER_GONE:
        return Restart(absence.since_s + rules.lease_grace_s, evidence)
    # A lease is renewed six times per TTL, so an interruption can end it up to a sixth of the TTL early.
    grace_s = max(rules.lease_grace_s, settings.lease_s / 6 + RECONNECT_S if settings.lease_s else 0.0)
    at_s = max(
        absence.since_s + max(grace_s, 0.0 if evidence else settings.restart_delay_s - absence.spent_s),
        absence.reachable_again_s + REJOIN_S,
        min(absence.observer_rejoined_s, absence.since_s + REJOIN_S) + REJOIN_S,
    )
    late_s = absence.shared_outage_s + outage_patience_s(settings, rules)
    return Restart(late_s, Reason.SHARED_OUTAGE) if late_s > at_s else Restart(at_s, evidence or Reason.DELAY)


def outage_patience_s(settings: FailoverSettings, rules: Rules) -> float:
    """Return how long hosts may take to return from a shared outage."""
    return max(rules.shared_outage_s, settings.restart_delay_s)


def _evidence(absence: Absence, settings: FailoverSettings) -> Reason | None:
    if absence.beacon is not Beacon.CEASED:
        return None
    started_s = absence.observer_started_s
    if absence.reply is Reply.REFUSES:
        # While the whole cluster boots, keepers are about to start. The first host must not get all of their VMs.
        is_booting = started_s < absence.shared_outage_s < started_s + STARTING_S
        return None if is_booting else Reason.KEEPER_GONE
    # A witness that was off or cut off itself did not see the links fail. They may have failed together with its own.
    watched_s = absence.since_s - max(started_s, absence.observer_rejoined_s)
    was_witnessed = watched_s > settings.lease_s + RECONNECT_S + REJOIN_S
    is_dark = absence.had_redundant_links and absence.reply is Reply.SILENT_ALONE and absence.is_alone
    return Reason.LINKS_SILENT if is_dark and was_witnessed else None


def power_cut_wait_s(settings: FailoverSettings, *, has_redundant_links: bool, is_alone: bool) -> float:
    """Return how long after the end of its lease the VMs of a machine that has lost its power would restart."""
    absence = Absence(
        since_s=0.0,
        had_redundant_links=has_redundant_links,
        is_alone=is_alone,
        reply=Reply.SILENT_ALONE,
        beacon=Beacon.CEASED,
    )
    return restart_time(absence, settings, Rules()).at_s
