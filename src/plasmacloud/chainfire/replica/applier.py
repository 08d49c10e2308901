"""Committed entries become state, and their results answers.

Every member applies every entry; the commands that came from its own clients are answered on the way.

An entry that takes long, because it deletes very many keys, is applied in slices, one in each turn of the pump:
heartbeats, votes, appends and reads are served in between, and see the state before it. Entries behind it wait, and so
does a checkpoint, which has to be that of a whole entry.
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
from plasmacloud.storage.entry import Entry, EntryKind

_BUDGET_S = 0.005  # applying yields to heartbeats after this long

T = TypeVar("T")

log = get_logger("chainfire")


class ApplierHost(Protocol):
    """What the applier tells its replica."""

    def wake(self) -> None:
        """Run the pump at the end of this turn of the loop."""

    def follow_members(self) -> None:
        """The members, or their addresses, may have changed."""

    def follow_version(self) -> None:
        """The cluster's version has risen."""


class Applier:
    """Belongs to one replica, which calls `run` once in each turn of its pump."""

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
        self._waiting: list[Callable[[], None]] = []  # for a state that is whole

    def take(self, entries: Iterable[Entry]) -> None:
        """These are committed, and follow the ones before."""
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
                results = machine.begin(entry, local_origin=origin) if machine.is_whole else machine.go_on()
                if results is None:
                    self._writes.throttled(now)
                    self._changes.throttled(now)
                    break
                self._answer(self._writes, results, now)
                answered += len(results)
            entries.popleft()
            self._raft.applied_to(entry.index)
            if self._waiting:
                self._tell_waiting()
            if self._loop.time() >= until:
                break
        if machine.store.watches.feeds:
            machine.store.watches.wake()
        self._proposer.applied(answered)
        if entries:
            self._host.wake()

    async def when_whole(self, work: Callable[[], T]) -> T:
        """The result of ``work``, which is called at once or as soon as no entry is half applied.

        It may have been called although whoever waits for it has been cancelled meanwhile.
        """
        if self._machine.is_whole:
            return work()
        result: asyncio.Future[T] = self._loop.create_future()

        def call() -> None:
            if not result.done():
                result.set_result(work())

        self._waiting.append(call)
        return await result

    def _tell_waiting(self) -> None:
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
            except Exception:  # the state is as it should be: one client hears nothing, the replica goes on
                log.error("an answer could not be given", exc_info=True)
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
