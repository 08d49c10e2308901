"""A timed model of a guest that runs on grants while its VM may fail over (`plasmacloud.vmc.model.grants`).

The host runs the real `LeaseGuard`, and three storage servers run the real `GrantLedger`. Everything else is hostile.
Servers grant whether or not they reach the store, and know it only as of their last read. Replicas join, leave and take
over at any time. Requests, replies and writes are delayed arbitrarily, which also covers a process that freezes while
it handles one. Servers restart, one may be of a release without grants, and the guest never confirms a pause.

The invariant: the old guest does not run once the fence of the next generation is recorded.
"""

import random
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.vmc.host.keeper.lease_guard import GuardTimes, HeldLease, LeaseGuard, has_time
from plasmacloud.vmc.model.grants import GRANT_S, PROMISE_S, Instance, is_covered
from plasmacloud.vmc.model.records import Owner, Phase
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.storage.builtin.server.grant_ledger import GrantLedger, Known

_VM: Final = "web"
_OLD: Final = Instance(_VM, "u", 1)
_FENCE: Final = Export(uuid="u", generation=2, name="web.g2")
_SERVERS: Final = ("s1", "s2", "s3")
_TTL_S: Final = 3
_STEPS: Final = 500


class Rules(NamedTuple):
    """The parts of the protocol that a mutant can replace."""

    ledger: type[GrantLedger] = GrantLedger
    guard: type[LeaseGuard] = LeaseGuard
    covered: Callable[[Mapping[str, Collection[str]]], bool] = is_covered
    counts_from_reply: bool = False


class _Write(NamedTuple):
    """A write that holds if the replicas still have the revision ``replaces``. It may be sent at ``at_s``."""

    record: Copies | Export
    replaces: int
    at_s: float


class _Round(NamedTuple):
    sent_s: float
    grants: dict[str, tuple[str, ...]]


@dataclass
class _Server:
    name: str
    ledger: GrantLedger
    known: Known | None
    started_at: int = 0
    grants: bool = True
    granted_s: float = -PROMISE_S
    waiting: _Write | None = None
    requests: list[_Round] = field(default_factory=list)


class _World:
    """The state of one run. Each public method is a step, which does nothing if it is not possible now."""

    def __init__(self, rng: random.Random, rules: Rules) -> None:
        self._rng, self._rules = rng, rules
        self.now_s = 0.0
        copies = Copies(vm=_VM, uuid="u", pool="default", epoch=1, server="s1", holders=("s1",))
        if rng.random() < 0.5:
            copies = replace(copies, replica="s2", in_sync=rng.random() < 0.5, holders=("s1", "s2"))
        self._store = Known(Owner(uuid="u", generation=1, phase=Phase.RUNNING), copies, 1)
        self._servers = [_Server(name, rules.ledger(name), self._store) for name in _SERVERS]
        rng.choice(self._servers).grants = rng.random() < 0.9
        self._writes: list[_Write] = []
        self._replies: list[tuple[_Round, str, tuple[str, ...]]] = []
        self._lease = HeldLease(1, _TTL_S, ttl_s=_TTL_S)
        self._granted_until_s = 0.0
        self._guard = rules.guard(GuardTimes.of(_TTL_S))
        self._guard.check(0.0, self._lease)
        self._guard.set_running(_VM)
        self.fenced = False
        self.runs = True

    def time_passes(self) -> None:
        self.now_s = max(self.now_s, min(self.now_s + self._rng.uniform(0.05, 1.0), self._guard.wake_at()))

    def check(self) -> None:
        """Run one iteration of the keeper's loop."""
        if self._guard.check(self.now_s, self._lease, {_VM: self._granted_until_s}).freeze:
            self.runs = False
        if not self.runs and not self._guard.may_run and has_time(self._granted_until_s, self.now_s):
            self._guard.set_running(_VM)
            self.runs = True

    def the_host_reaches_the_store(self) -> None:
        expired = self.now_s >= self._lease.valid_until_s
        self._lease = HeldLease(self._lease.id + expired, self.now_s + _TTL_S, ttl_s=_TTL_S)

    def the_agent_confirms_the_guest(self) -> None:
        if self._guard.may_run and self._store.owner.generation == 1:
            self._guard.confirm(_VM)
            self._guard.set_running(_VM)
            self.runs = True

    def the_controller_reassigns_the_vm(self) -> None:
        if self.now_s >= self._lease.valid_until_s:
            self._store = self._store._replace(owner=replace(self._store.owner, generation=2))

    def the_keeper_asks_for_grants(self) -> None:
        asked = _Round(self.now_s, {})
        for server in self._servers:
            server.requests = [*server.requests[-2:], asked]

    def the_keeper_receives_a_grant(self) -> None:
        if self._replies:
            asked, server, needed = self._replies.pop(self._rng.randrange(len(self._replies)))
            asked.grants[server] = needed
            if self._rules.covered(asked.grants):
                since_s = self.now_s if self._rules.counts_from_reply else asked.sent_s
                self._granted_until_s = max(self._granted_until_s, since_s + GRANT_S)

    def the_store_commits_a_write(self) -> None:
        if self._writes:
            write = self._writes.pop(self._rng.randrange(len(self._writes)))
            if write.replaces != self._store.revision:
                return
            if isinstance(write.record, Export):
                self.fenced = True
            else:
                self._store = Known(self._store.owner, write.record, write.replaces + 1)

    def answers_a_request(self, server: _Server) -> None:
        if server.requests and server.known and server.grants:
            asked = server.requests.pop(self._rng.randrange(len(server.requests)))
            if needed := server.ledger.grant(_OLD, server.known, server.started_at, self.now_s):
                server.granted_s = self.now_s
                self._replies = [*self._replies[-5:], (asked, server.name, needed)]

    def answers_a_migration_target(self, server: _Server) -> None:
        """Grant the next generation, whose guest waits for the fence."""
        if server.known and server.grants:
            server.ledger.grant(Instance(_VM, "u", 2), server.known, server.started_at, self.now_s)

    def reads_the_store(self, server: _Server) -> None:
        if server.known is None:
            server.started_at = self._store.revision
        server.known = self._store

    def restarts(self, server: _Server) -> None:
        server.ledger = self._rules.ledger(server.name, server.granted_s + PROMISE_S)
        server.known = server.waiting = None
        if self._rng.random() < 0.8:
            self.reads_the_store(server)

    def decides_to_write(self, server: _Server) -> None:
        if server.known is None or server.waiting is not None:
            return
        owner, copies, revision = server.known
        if server.name == copies.server and owner.generation == 2:
            server.waiting = _Write(_FENCE, revision, server.ledger.may_fence_at(_VM, _FENCE))
        elif server.name in copies.complete:
            changed = self._changed(copies, server.name)
            server.waiting = _Write(changed, revision, server.ledger.propose(changed, copies, revision))

    def sends_its_write(self, server: _Server) -> None:
        if server.waiting is not None and self.now_s >= server.waiting.at_s:
            self._writes.append(server.waiting)
            server.waiting = None

    def _changed(self, copies: Copies, writer: str) -> Copies:
        """Return the record after a takeover, after the start or end of a resync, or without one secondary."""
        synced, joining = [name for name in copies.complete if name != writer], copies.joining
        outside = [name for name in _SERVERS if name not in copies.complete]
        if writer != copies.server:
            synced, joining = [name for name in synced if name != copies.server], ""
        elif joining:
            synced, joining = [*synced, joining], ""
        elif outside and (not synced or self._rng.random() < 0.7):
            joining = self._rng.choice(outside)
        else:
            synced.pop()
        return replace(
            copies,
            server=writer,
            replica=synced[0] if synced else joining,
            in_sync=bool(synced),
            others=tuple(synced[1:]),
            newcomer=joining if synced else "",
            holders=(writer, *synced, *filter(None, [joining])),
        )


def walk(rng: random.Random, rules: Rules) -> tuple[list[str], str]:
    """Return the steps of one run, and the invariant that the last one violated, if any."""
    world = _World(rng, rules)
    steps: list[tuple[str, Callable[..., None], tuple[_Server, ...]]] = []
    usual: list[float] = []
    for step, weight in (
        (world.time_passes, 2.0),
        (world.the_host_reaches_the_store, 0.1),
        (world.the_agent_confirms_the_guest, 0.3),
        (world.the_controller_reassigns_the_vm, 1.0),
        (world.the_keeper_asks_for_grants, 2.0),
        (world.the_keeper_receives_a_grant, 4.0),
        (world.the_store_commits_a_write, 2.0),
    ):
        steps.append((step.__name__.replace("_", " "), step, ()))
        usual.append(weight)
    for server in world._servers:
        for its_step, weight in (
            (world.answers_a_request, 2.0),
            (world.answers_a_migration_target, 0.3),
            (world.reads_the_store, 1.0),
            (world.restarts, 0.2),
            (world.decides_to_write, 1.0),
            (world.sends_its_write, 2.0),
        ):
            steps.append((f"{server.name} {its_step.__name__.replace('_', ' ')}", its_step, (server,)))
            usual.append(weight)
    taken: list[str] = []
    while len(taken) < _STEPS:  # In each phase some steps all but stop, as in a partition or a freeze.
        weights = [weight * rng.choice((1.0, 1.0, 0.01)) for weight in usual]
        for name, action, arguments in rng.choices(steps, weights, k=rng.randint(10, 100)):
            action(*arguments)
            taken.append(name)
            world.check()
            if world.fenced and world.runs:
                return taken, f"at {world.now_s:.1f} s the old guest runs although the next generation may start"
    return taken, ""
