"""The invariants of the records on which the safety of VMs rests. `judge` is a pure function.

Every writer calls `judge` before it commits a change by compare-and-swap. It is a second opinion on the code that has
chosen the change, so a violation always means a bug. The writer then refuses the step and calls
`invariant_alerts.raise_alert`.

Each rule concerns a change and not a state, so a record that an earlier release has left can always be repaired.
"""

from collections.abc import Collection, Iterable, Iterator
from enum import Enum
from typing import TypeVar

import msgspec

from plasmacloud.vmc.model.disk_history import History, includes
from plasmacloud.vmc.model.records import HAS_GUEST, Departure, Owner, Phase
from plasmacloud.vmc.model.site_roles import ACTIVE, PASSIVE, TABLE, Role, SiteLink, is_ahead
from plasmacloud.vmc.model.storage_records import Copies, Export

Judged = TypeVar("Judged", Copies, Owner, SiteLink)
_ROLE_CHANGES = {(role, following) for (role, _), following in TABLE.items()}


class Invariant(Enum):
    """The names under which logs, alerts and the design note list the invariants."""

    EPOCH_RISES = "epoch-rises"
    PRIMARY_WAS_IN_SYNC = "primary-was-in-sync"
    IN_SYNC_AFTER_RESYNC = "in-sync-after-resync"
    RESYNC_SPARES_DATA = "resync-spares-data"
    HISTORY_CONTINUES = "history-continues"
    DELETED_ON_REQUEST = "deleted-on-request"

    GENERATION_RISES = "generation-rises"
    ONE_HOST_PER_GENERATION = "one-host-per-generation"
    FENCED_BEFORE_START = "fenced-before-start"
    PAUSED_BEFORE_HANDOVER = "paused-before-handover"

    ROLE_IN_TABLE = "role-in-table"
    PROMOTIONS_REMEMBERED = "promotions-remembered"
    DRAINED_BEFORE_STANDBY = "drained-before-standby"
    TAKEOVER_ON_REQUEST = "takeover-on-request"
    CLEARED_BY_EVIDENCE = "cleared-by-evidence"


class Grounds(msgspec.Struct, frozen=True, kw_only=True):
    """What the writer knew when it chose a change. The defaults justify nothing."""

    has_consent: bool = False
    """Whether an operator has accepted a loss of data."""
    may_delete: bool = False
    """Whether the user has deleted the VM, and no host runs it."""
    server: str = ""
    """The storage server that writes. The next three fields describe its replica."""
    epoch: int = 0
    history: History = ()
    resynced: Collection[str] = ()
    """The secondaries whose resync is complete."""
    export: Export | None = None
    departure: Departure | None = None
    peer: SiteLink | None = None
    """The other site's link, from a report that has just arrived."""
    drained: str = ""
    """The switchover whose last round that site has committed."""
    live: Collection[str] = ()
    """The incarnations of this site's live hosts."""


class Violation(msgspec.Struct, frozen=True):
    """A change of a VM's records that must not be committed. ``change`` lists the fields that differ."""

    invariant: Invariant
    vm: str
    change: str

    def __str__(self) -> str:
        return f"a change of {self.vm} that would violate the invariant {self.invariant.value}"


def judge(vm: str, before: Judged | None, after: Judged | None, grounds: Grounds) -> Violation | None:
    """Return the first invariant that a change violates, if any. None stands for a record that does not exist."""
    rules: Iterable[tuple[Invariant, bool]] = ()
    if isinstance(before, Copies):
        rules = _replica_rules(before, after, grounds)
    elif isinstance(before, SiteLink):
        rules = _site_rules(before, after, grounds)
    elif isinstance(after, Owner):
        rules = _owner_rules(before, after, grounds)
    elif isinstance(before, Owner):
        rules = [(Invariant.DELETED_ON_REQUEST, grounds.may_delete and not before.host)]
    return next((Violation(invariant, vm, _describe(before, after)) for invariant, holds in rules if not holds), None)


def _replica_rules(before: Copies, after: Copies | None, grounds: Grounds) -> Iterator[tuple[Invariant, bool]]:
    if after is None or before.deleted:
        yield Invariant.DELETED_ON_REQUEST, before.deleted and (after is None or after.deleted)
        return
    if after.deleted:
        yield Invariant.DELETED_ON_REQUEST, grounds.may_delete
        return
    has_new_primary = after.server != before.server
    has_other_members = {*after.complete, after.joining, ""} != {*before.complete, before.joining, ""}
    yield Invariant.EPOCH_RISES, after.epoch >= before.epoch + has_other_members and after.term >= before.term
    if has_new_primary:
        yield Invariant.EPOCH_RISES, after.epoch >= after.term > before.epoch
        yield Invariant.PRIMARY_WAS_IN_SYNC, _may_become_primary(before, after, grounds)
    yield Invariant.PRIMARY_WAS_IN_SYNC, grounds.has_consent or before.forced or not after.forced
    for name in set(after.synced) - set(before.synced):
        is_source = grounds.server == before.server == after.server
        yield Invariant.IN_SYNC_AFTER_RESYNC, is_source and name == before.joining and name in grounds.resynced
    if after.joining != before.joining:
        yield (
            Invariant.RESYNC_SPARES_DATA,
            not after.joining or after.joining not in (*before.complete, *before.diverged),
        )
    released = before.diverged.keys() - after.diverged.keys()
    yield Invariant.RESYNC_SPARES_DATA, grounds.has_consent or released <= {grounds.server}
    accepts_promotion = before.forced and not after.forced and grounds.server == after.server not in after.diverged
    continued = grounds.history if accepts_promotion else before.history
    yield Invariant.HISTORY_CONTINUES, not continued or includes(after.history, continued[-1])


def _may_become_primary(before: Copies, after: Copies, grounds: Grounds) -> bool:
    if after.server in before.synced or before.backend or (after.forced and grounds.has_consent):
        return True
    if grounds.server != after.server:  # A successor that cannot open the disk hands it back.
        return (grounds.server, after.server) == (before.server, before.before)
    # Otherwise the record must be from a restored store, and the writer's replica must be ahead of it.
    if not grounds.history:
        return grounds.epoch > before.epoch
    is_ahead = grounds.epoch > before.epoch or not includes(before.known_history, grounds.history[-1])
    return is_ahead and includes(grounds.history, before.known_history[-1])


def _owner_rules(before: Owner | None, after: Owner, grounds: Grounds) -> Iterator[tuple[Invariant, bool]]:
    if before is None or before.uuid != after.uuid:
        before = Owner(uuid=after.uuid, generation=0, phase=Phase.STOPPED)
    highest, is_new = max(before.generation, before.next_generation), after.generation > before.generation
    yield Invariant.GENERATION_RISES, after.generation >= before.generation
    yield Invariant.GENERATION_RISES, max(after.generation, after.next_generation) >= highest
    if after.phase is Phase.MIGRATING and (before.phase, before.next_host) != (after.phase, after.next_host):
        yield Invariant.GENERATION_RISES, after.next_generation > highest
    keeper, generation = (after.host, after.incarnation), (after.uuid, after.generation)
    if after.host and not is_new:
        yield Invariant.ONE_HOST_PER_GENERATION, keeper == (before.host, before.incarnation)
    elif after.host and after.generation <= highest:  # A migration has reserved this number.
        is_target = keeper == (before.next_host, before.next_incarnation) and after.generation == highest
        yield Invariant.ONE_HOST_PER_GENERATION, is_target and before.phase is Phase.MIGRATING
        source = grounds.departure
        is_paused = source is not None and source.complete and (source.uuid, source.generation) == generation
        yield Invariant.PAUSED_BEFORE_HANDOVER, is_paused
    if after.phase in HAS_GUEST and (is_new or before.phase not in HAS_GUEST):
        proof = grounds.export
        yield Invariant.FENCED_BEFORE_START, bool(proof and proof.name and (proof.uuid, proof.generation) == generation)


def _site_rules(before: SiteLink, after: SiteLink | None, grounds: Grounds) -> Iterator[tuple[Invariant, bool]]:
    if after is None:
        yield Invariant.PROMOTIONS_REMEMBERED, False
        return
    yield Invariant.ROLE_IN_TABLE, (before.role, after.role) in _ROLE_CHANGES
    is_released = grounds.has_consent and after.role in PASSIVE
    kept = (before.withdraws_to if after.is_restored else ()) or before.promotions
    yield Invariant.PROMOTIONS_REMEMBERED, is_released or set(kept[-1:]) <= set(after.promotions)
    if grounds.has_consent:
        return
    peer = grounds.peer if grounds.peer and not grounds.peer.is_restored else None
    standby = peer if peer and peer.role is Role.STANDBY else None
    if after.role is Role.STANDBY and before.role is not Role.STANDBY:
        is_drained = before.role is Role.DRAINING and grounds.drained == before.term
        yield Invariant.DRAINED_BEFORE_STANDBY, is_drained and standby is not None and after.successor == standby.term
    if before.role in PASSIVE and after.role in ACTIVE:
        is_successor = standby is not None and standby.successor == before.term
        yield Invariant.TAKEOVER_ON_REQUEST, is_successor and before.role is Role.STANDBY
    is_same_store = after.store_id == before.store_id
    clears = after.role is Role.DETACHED or not is_same_store or not set(after.hosts) <= set(before.hosts)
    if clears and before.role is not Role.DETACHED:
        has_survivor = is_same_store and not set(before.hosts).isdisjoint(grounds.live)
        yield Invariant.CLEARED_BY_EVIDENCE, has_survivor or (peer is not None and not is_ahead(peer, after))


def _describe(before: msgspec.Struct | None, after: msgspec.Struct | None) -> str:
    old, new = ({} if record is None else msgspec.structs.asdict(record) for record in (before, after))
    changed = (name for name in old | new if old.get(name) != new.get(name))
    return ", ".join(f"{name}: {old.get(name)!r} -> {new.get(name)!r}" for name in changed)
