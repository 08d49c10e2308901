"""Simulated clients that compete for one lock through the members' real lock queues (`key_queue`).

A locker gives up on a slow member and asks another one with the same lease, as real clients do. A paused member learns
of that only when it wakes up. One rule is checked:

- `a lock has one holder`: no locker is told that it holds the lock before the previous holder has begun to release it.
"""

import asyncio
import random
from collections.abc import Callable
from functools import partial
from weakref import WeakKeyDictionary

from plasmacloud.chainfire.mvcc.watch_hub import WatchHub
from plasmacloud.chainfire.running_member import RunningMember
from plasmacloud.chainfire.services.key_queue import KeyQueues
from plasmacloud.chainfire.services.kv import KvService
from plasmacloud.chainfire.services.local_watch import LocalWatch, LocalWatches
from plasmacloud.chainfire.state.cluster_version import LEASES
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import RpcError, StatusCode
from plasmacloud.sim.node import MemberProcess, Node
from plasmacloud.sim.runtime.clock import NS_PER_S, World
from plasmacloud.sim.runtime.trace import Trace
from plasmacloud.sim.violation import Violation

_NAME = b"owner"  # outside the key ranges that other clients write
_TTL_S = 1_000_000  # never expires, so that only a release passes the lock on
_PATIENCE_S = 0.4
_MEAN_HOLD_S = 0.5
_POLL_S = 0.02


class _Anonymous:
    """The credentials of a call without any."""

    path = client_name = ""

    def __init__(self) -> None:
        self.metadata: list[tuple[str, bytes | str]] = []


class _LockService:
    """The lock queues of one member. They have a watch hub of their own, because the watchers drive the member's."""

    def __init__(self, member: RunningMember, queues_class: type[KeyQueues]) -> None:
        table = ServiceTable()
        KvService(member.replica).register(table)
        self._hub = WatchHub(member.machine.store)
        self._local = LocalWatches(self._hub, self._wake)
        self._polling = False
        self._replica = member.replica
        self.queues = queues_class(table, member.machine.store, self._local)

    def _wake(self) -> None:
        if not self._polling:
            self._polling = True
            asyncio.get_running_loop().call_later(_POLL_S, self._poll)

    def _poll(self) -> None:
        self._polling = False
        if self._replica.stopping:
            self._local.fail(RpcError(StatusCode.UNAVAILABLE, "the member is stopping"), for_good=True)
        elif self._hub.feeds:
            self._hub.advance()
            while isinstance(watch := self._hub.take(), LocalWatch):
                self._local.serve(watch)
            self._wake()


class _Waiter:
    """Calls ``then`` when a command has been executed, or refused because its lease is gone."""

    done = False

    def __init__(self, then: Callable[[], None]) -> None:
        self._then = then

    def reply(self, _body: bytes) -> None:
        self._then()

    def fail(self, code: StatusCode, _message: str) -> None:
        if code in (StatusCode.NOT_FOUND, StatusCode.FAILED_PRECONDITION):  # an earlier attempt was executed
            self._then()


class Lockers:
    """All lockers of a run. ``queues_class`` lets tests run a mutant."""

    queues_class = KeyQueues

    def __init__(
        self,
        count: int,
        seed: int,
        world: World,
        trace: Trace,
        nodes: Callable[[], list[Node]],
        fail: Callable[[Violation], None],
    ) -> None:
        self.world = world
        self.nodes = nodes
        self._trace = trace
        self._fail = fail
        self._holder: int | None = None
        self._services: WeakKeyDictionary[MemberProcess, tuple[RunningMember, _LockService]] = WeakKeyDictionary()
        self._lockers = [_Locker(self, number, random.Random(f"locker/{seed}/{number}")) for number in range(count)]

    def start(self) -> None:
        for locker in self._lockers:
            self.world.after(NS_PER_S, locker.begin_round)

    def queues(self, process: MemberProcess, member: RunningMember) -> KeyQueues:
        """Return the lock queues of a member. Call this inside its process."""
        known = self._services.get(process)
        if known is None or known[0] is not member:
            known = self._services[process] = member, _LockService(member, self.queues_class)
        return known[1].queues

    def acquired(self, lease: int) -> None:
        """Record that the locker with this lease was told that it holds the lock."""
        self._trace.count("locks acquired")
        if self._holder is not None:
            self._fail(Violation("a lock has one holder", f"leases {self._holder:x} and {lease:x} both hold it"))
        self._holder = lease

    def releasing(self) -> None:
        """Record that the holder begins to release the lock."""
        self._holder = None


class _Locker:
    """One client. In each round it grants a lease, locks, holds the lock for a while and revokes the lease.

    Each step is repeated at a random member until it succeeds.
    """

    def __init__(self, lockers: Lockers, number: int, rng: random.Random) -> None:
        self._lockers = lockers
        self._rng = rng
        self._lease = 1 << 48 | number << 32
        self._attempt = 0

    def begin_round(self) -> None:
        self._lease += 1
        grant = rpc_pb2.LeaseGrantRequest(ID=self._lease, TTL=_TTL_S).SerializeToString()
        self._repeat(partial(self._command, CommandKind.LEASE_GRANT, grant), self._lock)

    def _lock(self) -> None:
        self._repeat(self._ask_for_lock, self._hold)

    def _hold(self) -> None:
        self._lockers.acquired(self._lease)
        self._lockers.world.after(round(self._rng.expovariate(1 / _MEAN_HOLD_S) * NS_PER_S), self._release)

    def _release(self) -> None:
        self._lockers.releasing()
        revoke = rpc_pb2.LeaseRevokeRequest(ID=self._lease).SerializeToString()
        self._repeat(partial(self._command, CommandKind.LEASE_REVOKE, revoke), self.begin_round)

    def _repeat(self, step: "_Step", then: Callable[[], None]) -> None:
        self._attempt += 1
        attempt, world = self._attempt, self._lockers.world
        nodes = [
            node for node in self._lockers.nodes() if node.member and node.member.machine.cluster.version >= LEASES
        ]
        give_up: Callable[[], None] | None = None

        def succeeded() -> None:
            if attempt == self._attempt:
                self._attempt += 1
                world.after(0, then)

        def time_out() -> None:
            if attempt == self._attempt:
                if give_up is not None:
                    give_up()
                self._repeat(step, then)

        world.after(round(self._rng.uniform(0.5, 2.0) * _PATIENCE_S * NS_PER_S), time_out)
        if nodes:
            node = self._rng.choice(nodes)
            assert node.process is not None
            assert node.member is not None
            give_up = step(node.process, node.member, succeeded)

    def _command(
        self, kind: CommandKind, body: bytes, process: MemberProcess, member: RunningMember, then: Callable[[], None]
    ) -> None:
        process.loop.enter(member.replica.submit, kind, body, _Waiter(then))

    def _ask_for_lock(
        self, process: MemberProcess, member: RunningMember, then: Callable[[], None]
    ) -> Callable[[], None]:
        lease = self._lease
        calls: list[asyncio.Task[None]] = []

        async def call() -> None:
            if member.replica.stopping:
                return
            queues = self._lockers.queues(process, member)
            try:
                if await queues.wait_for_turn(queues.caller(_Anonymous()), _NAME, lease, None) is not None:
                    then()
            except RpcError:
                pass  # the step is repeated

        process.loop.enter(lambda: calls.append(process.loop.create_task(call())))
        return lambda: process.loop.enter(lambda: process.loop.call_soon(calls[0].cancel))


_Step = Callable[[MemberProcess, RunningMember, Callable[[], None]], Callable[[], None] | None]
"""Starts one attempt, which calls its last argument on success. It may return a function that abandons the attempt."""
