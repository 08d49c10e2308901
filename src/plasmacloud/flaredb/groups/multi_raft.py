"""The Raft replicas of one store. Each turn batches their writes into one record and their messages by store."""

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import NamedTuple

from plasmacloud.flaredb.groups.group_log import GroupWrite
from plasmacloud.flaredb.groups.group_member import GroupMember
from plasmacloud.flaredb.records import store_of
from plasmacloud.raft.messages import Message
from plasmacloud.raft.raft import Ready


class GroupTurn(NamedTuple):
    """The output of one turn.

    Any ``writes`` form record number `MultiRaft.sequence`; ``messages`` are keyed by store.
    """

    writes: list[GroupWrite]
    messages: dict[int, list[Message]]


class MultiRaft:
    """The driver of a store's Raft groups. Call `turn` after every input.

    ``sequence`` is the number of the last log record, and ``written`` maps each member to its last record.
    """

    def __init__(self, sequence: int) -> None:
        self.members: dict[int, GroupMember] = {}
        self.written: dict[int, int] = {}
        self.sequence = sequence
        self._unsynced: deque[tuple[int, GroupMember, Ready]] = deque()
        self._outgoing: list[Message] = []

    def tick(self) -> None:
        """Tick all groups that are awake."""
        for member in self.members.values():
            self._outgoing += member.tick()

    def step(self, messages: Iterable[Message]) -> None:
        """Deliver messages, dropping those for replicas that this store does not host."""
        for message in messages:
            if (member := self.members.get(message.to)) is not None:
                member.step(message)

    def store_lost(self, store: int) -> None:
        """Report a lost connection to a store, so that followers of its leaders need not wait for a timeout."""
        for member in self.members.values():
            for other in sorted(member.raft.conf.all_members()):
                if store_of(other) == store:
                    member.wake()
                    member.raft.peer_lost(other)

    def turn(self, durable: int) -> GroupTurn:
        """Collect the pending writes and messages of all groups. ``durable`` is the last record that is on disk."""
        writes, outgoing = list[GroupWrite](), list[Message]()
        while True:
            while self._unsynced and self._unsynced[0][0] <= durable:
                _, member, ready = self._unsynced.popleft()
                member.raft.advance(ready)
                outgoing += ready.after_sync
            due = [member for member in self.members.values() if member.raft.has_ready()]
            if not due:
                break
            for member in due:
                ready = member.raft.ready()
                outgoing += ready.messages
                if ready.must_sync:
                    writes.append(GroupWrite(member.id, ready.hard_state, [entry.record for entry in ready.entries]))
                    self.written[member.id] = self.sequence + 1
                if ready.number:
                    self._unsynced.append((self.sequence + bool(writes), member, ready))
                member.take(ready)
        self.sequence += bool(writes)
        messages = defaultdict(list)
        for message in outgoing + self._outgoing:
            messages[store_of(message.to)].append(message)
        self._outgoing = []
        return GroupTurn(writes, messages)
