"""Application of committed entries to the state machine, and replies to this member's clients.

A long entry, such as a large delete, is applied in slices, one per run of the replica's pump. Heartbeats, votes,
appends and reads are served in between and see the state before the entry. Later entries wait, and so do checkpoints,
which must fall on an entry boundary.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Protocol, TypeVar

from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.replica.client_requests import ClientRequests
from plasmacloud.chainfire.replica.proposer import Proposer
from plasmacloud.chainfire.replica.session_queue import SessionQueue
from plasmacloud.chainfire.replica.waiters import Waiter
from plasmacloud.chainfire.state.state_machine import Results, StateMachine
from plasmacloud.raft.raft import Raft
from plasmacloud.raft_storage.entry import Entry, EntryKind

_BUDGET_S = 0.005  # applying yields to heartbeats after this long

T = TypeVar("T")

log = get_logger("chainfire")


class ApplierHost(Protocol):
    """The replica callbacks that the applier uses."""

    def wake(self) -> None:
        """Schedule the replica's pump for the end of this event loop iteration."""

    def follow_members(self) -> None:
        """React to a possible change of the members or their addresses."""

    def follow_version(self) -> None:
        """React to a raised cluster version."""


class Applier:
    """A replica's queue of committed entries. The replica calls `run` once per run of its pump."""

    def __init__(
        self, host: ApplierHost, *, raft: Raft, machine: StateMachine, proposer: Proposer, requests: ClientRequests
    ) -> None:
        self._host = host
        self._proposer = proposer
        self._machine = machine
        self._raft = raft
        self._requests = requests
        self._writes = requests.writes
        self._changes = requests.changes
        self._loop = asyncio.get_running_loop()
        self._entries: deque[Entry] = deque()  # the first may be half applied
        self._waiting: list[Callable[[], None]] = []  # callbacks waiting for an entry boundary

    def take(self, entries: Iterable[Entry]) -> None:
        """Queue the next committed entries."""
        self._entries.extend(entries)

    def run(self) -> None:
        """Apply entries for a few milliseconds; the rest waits for the next turn."""
        entries = self._entries
        if not entries:
            return
        now = self._loop.time()
        until = now + _BUDGET_S
        origin = self._writes.session
        machine = self._machine
        answered = 0
        while entries:
            entry = entries[0]
            if entry.kind is EntryKind.MEMBERSHIP:
                self._apply_change(entry, now)
            else:
                results = machine.begin(entry, local_origin=origin) if machine.is_whole else machine.resume()
                if results is None:
                    self._writes.throttled(now)
                    self._changes.throttled(now)
                    break
                self._answer(self._writes, results, now)
                answered += len(results)
            entries.popleft()
            self._raft.applied_to(entry.index)
            if self._waiting:
                self._run_waiting()
            if self._loop.time() >= until:
                break
        if machine.store.watches.feeds:
            machine.store.watches.wake()
        self._proposer.applied(answered)
        if entries:
            self._host.wake()

    async def at_entry_boundary(self, work: Callable[[], T]) -> T:
        """Call ``work`` as soon as no entry is partly applied, and return its result.

        ``work`` may run even if the caller is cancelled in the meantime.
        """
        if self._machine.is_whole:
            return work()
        result: asyncio.Future[T] = self._loop.create_future()

        def call() -> None:
            if not result.done():
                result.set_result(work())

        self._waiting.append(call)
        return await result

    def _run_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for call in waiting:
            call()

    def _answer(self, session_queue: SessionQueue[Waiter], results: Results, now: float) -> None:
        if not results:
            return
        if session_queue is self._writes:
            self._requests.executed(len(results), now)
        executed = session_queue.queue.executed
        for seq, result in results:
            waiter = executed(seq)
            if waiter is None:
                continue
            error = result.error
            try:
                if error is None:
                    waiter.reply(result.body)
                else:
                    self._requests.stats.commands_failed += 1
                    waiter.fail(error.code, error.message)
            except Exception:  # the state is intact: only this client misses its reply
                log.error("failed to send a reply to a client", exc_info=True)
        session_queue.progressed(now)

    def _apply_change(self, entry: Entry, now: float) -> None:
        version = self._machine.cluster.version
        results = self._machine.apply_entry(entry, local_origin=self._changes.session)
        cluster, raft = self._machine.cluster, self._raft
        if cluster.conf != raft.conf:
            raft.apply_membership(cluster.conf)
            log.info("membership changed", members=", ".join(cluster.name_of(m.id) for m in cluster.members))
        if cluster.version != version:
            self._host.follow_version()
        self._host.follow_members()
        self._answer(self._changes, results, now)
        self._host.wake()
