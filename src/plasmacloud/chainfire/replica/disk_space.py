"""Handling of full disks: etcd's NOSPACE alarm, which here stops only writes and clears automatically.

The log preallocates its next segment, so a member notices a full disk while it still has some space, and repeatedly
tells the other members. Writes continue as long as a majority has space, and a leader without space transfers
leadership to a member with space. Otherwise every member refuses requests that add data, as etcd does, without
executing them. In-flight writes, deletions and compactions still fit.

A state that exceeds its `quota` raises the same alarm, and likewise stops writes when a majority has it. The member
itself still accepts all entries, because its disk has space.

Stopping or deleting a VM takes writes too. So the records and leases of PlasmaCloud's own control plane are still
accepted during the alarm, until the open segment or the quota's headroom is used up.

The end of the open segment is reserved for votes, the first entry of each term, and membership changes, so elections
and linearizable reads work on full disks. A member that has reached the reserve drops all other entries. The leader
treats them as lost and resends them.

Until the cluster version has risen to 2, members do not exchange their status. A member then refuses its own clients'
writes when only the reserve is left or its quota is exceeded.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING

from plasmacloud.base import store_keys
from plasmacloud.base.keys import prefix_end
from plasmacloud.base.logging import get_logger
from plasmacloud.base.units import format_size
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.handover import best_successor
from plasmacloud.chainfire.replica.quota import Quota
from plasmacloud.chainfire.state.cluster_version import LEASES
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.raft.quorum import VoteResult, joint_vote
from plasmacloud.raft_storage.entry import Entry, EntryKind
from plasmacloud.raft_storage.wal import Wal
from plasmacloud.rpc.proto.rpc_pb2 import PutRequest, TxnRequest

if TYPE_CHECKING:
    from plasmacloud.chainfire.replica.replica import Replica

_RESERVE_BYTES = 1 << 20
_CONTROL_PLANE = store_keys.CONTROL_PLANE.encode()
_USER_DATA = store_keys.ELECTIONS.encode()
_VM_RECORDS = (store_keys.VMC.encode(), prefix_end(store_keys.VMC.encode()))
_REPEAT_S = 0.5
_FORGET_S = 3.0  # a report expires if it is not repeated for this long
_HAND_OVER_S = 5.0  # between attempts to transfer leadership

log = get_logger("chainfire")


class Space(IntEnum):
    """A member's free space status. The numbers are part of the peer protocol."""

    ENOUGH = 0
    SHORT = 1  # no space for another log segment, or for a checkpoint
    NONE = 2  # in addition, only the reserve of the open segment is left
    OVER_QUOTA = 3  # the disk has space, but the state exceeds its quota


class DiskSpace:
    """A replica's view of the free space of all members. The replica calls `poll` several times a second."""

    def __init__(self, replica: "Replica", wal: Wal) -> None:
        self._replica = replica
        self._wal = wal
        self._loop = asyncio.get_running_loop()
        self._reserve_bytes = min(_RESERVE_BYTES, replica.config.tuning.segment_bytes // 4)
        self._others: dict[int, tuple[Space, float]] = {}  # members short of space, and when they reported it
        self._broadcast_at = 0.0
        self._hand_over_at = 0.0
        self.state_is_full = False
        """Whether the last checkpoint found no space."""
        self.quota = Quota(replica.config.quota_bytes)
        self.own = Space.ENOUGH
        self.lags = False
        """Whether entries were dropped for lack of space, so the local state is stale."""
        self.blocked = False
        """Whether the cluster refuses requests that add data."""

    # Space for log entries

    def takes(self, entries: Sequence[Entry]) -> bool:
        """Return whether there is space to append these entries from the leader."""
        if self._wal.space_problem is None:
            return True
        data = any(entry.kind is EntryKind.COMMANDS for entry in entries)
        found = self._has_room(sum([len(entry.record) for entry in entries]), data=data)
        self.lags = not found
        return found

    def may_propose(self, size_bytes: Callable[[], int]) -> bool:
        """Return whether the leader has space for an entry of this size."""
        return self._wal.space_problem is None or self._has_room(size_bytes(), data=True)

    def _has_room(self, size_bytes: int, *, data: bool) -> bool:
        return self._wal.has_space_for(size_bytes + (self._reserve_bytes if data else 0))

    # Client requests and alarms

    def refuses(self, kind: int, body: bytes) -> bool:
        """Return whether to refuse a command because it adds data. ``body`` must be a validated request."""
        if not self.blocked:
            return False
        if kind == CommandKind.LEASE_GRANT:  # A lease names no key, so what counts is whether the store manages VMs.
            store = self._replica.machine.store
            return not (self._has_headroom() and store.seen_keys(_VM_RECORDS[0], _VM_RECORDS[1], None, store.tip))
        keys: list[bytes] = []
        if kind == CommandKind.TXN:
            keys = list(_put_keys(TxnRequest.FromString(body)))
        elif kind == CommandKind.PUT:
            keys = [PutRequest.FromString(body).key]
        is_control = all(key.startswith(_CONTROL_PLANE) and not key.startswith(_USER_DATA) for key in keys)
        return bool(keys) and not (is_control and self._has_headroom())

    def _has_headroom(self) -> bool:
        spaces = [self.own, *[space for space, _ in self._others.values()]]
        return Space.NONE not in spaces and self.quota.has_headroom(self._replica.machine.unsaved_bytes)

    def members(self) -> list[int]:
        """Return the IDs of the members known to be short of space or over quota."""
        own = [self._replica.member_id] if self.own is not Space.ENOUGH else []
        return sorted([*own, *self._others])

    @property
    def disk_is_full(self) -> bool:
        """Whether this member's disk has no space, whatever its quota."""
        return self.own in (Space.SHORT, Space.NONE)

    # Status exchange between members

    def on_space_report(self, sender: int, frame: bytes) -> None:
        """Handle another member's space report."""
        space = Space(frame[1])
        if space is Space.ENOUGH:
            self._others.pop(sender, None)
        else:
            self._others[sender] = (space, self._loop.time())
        self._decide()

    def poll(self) -> None:
        """Update and broadcast this member's status. Call this every few ticks."""
        own = self._judge(self.quota.exceeded)
        if own is Space.ENOUGH and self.own is own and not self._others and not self.lags:
            return
        now = self._loop.time()
        if own is not self.own or now >= self._broadcast_at:
            self._broadcast_at = now + _REPEAT_S
            self._broadcast(own)
        if own is Space.ENOUGH or self._replica.is_leader:
            self.lags = False
        self.own = own
        for member, (_, at) in list(self._others.items()):
            if now - at > _FORGET_S:
                del self._others[member]
        self._decide()
        if self.disk_is_full and not self.blocked and now >= self._hand_over_at:
            self._hand_over(now)

    def _judge(self, exceeded: bool) -> Space:
        """Return this member's status. ``exceeded`` is whether the quota was exceeded at the previous check."""
        quota = self.quota
        if quota.check(self._replica.machine.unsaved_bytes) and not exceeded:
            log.warning(
                "storage quota exceeded: delete keys and compact, or raise --quota-backend-bytes",
                quota=format_size(quota.limit_bytes),
            )
        elif exceeded and not quota.exceeded:
            log.info("storage is back within its quota", quota=format_size(quota.limit_bytes))
        if self._wal.space_problem is not None:
            return Space.SHORT if self._has_room(0, data=True) else Space.NONE
        if self.state_is_full:
            return Space.SHORT
        return Space.OVER_QUOTA if quota.exceeded else Space.ENOUGH

    def _broadcast(self, own: Space) -> None:
        replica = self._replica
        if replica.cluster.version < LEASES:
            return
        for member in replica.cluster.members:
            if member.id != replica.member_id:
                replica.transport.send(member.id, frames.SPACE + bytes([own]))
        replica.transport.flush()

    def _decide(self) -> None:
        before, self.blocked = self.blocked, self._is_blocked()
        if before == self.blocked:
            return
        if self.blocked:
            names = ",".join(self._replica.cluster.name_of(member) for member in self.members())
            log.error("refusing writes: too many members are out of disk space or over quota", members=names)
        else:
            log.info("accepting writes again: a majority has space")

    def _is_blocked(self) -> bool:
        """Return whether to refuse writes. Once any member is at its reserve, unreachable ones count as full."""
        replica = self._replica
        if replica.cluster.version < LEASES:
            return self.own in (Space.NONE, Space.OVER_QUOTA)
        spaces = {member: space for member, (space, _) in self._others.items()} | {replica.member_id: self.own}
        if not any(spaces.values()):
            return False
        conf = replica.raft.conf
        votes = {
            voter: spaces.get(voter, Space.ENOUGH) is Space.ENOUGH
            for voter in conf.all_voters()
            if voter in spaces or replica.transport.is_connected(voter)
        }
        result = joint_vote(conf.voters, conf.outgoing, votes)
        return result is VoteResult.LOST or (result is VoteResult.PENDING and Space.NONE in spaces.values())

    def _hand_over(self, now: float) -> None:
        replica = self._replica
        if not replica.is_leader or replica.stopping:
            return
        self._hand_over_at = now + _HAND_OVER_S
        if target := self.successor():
            log.warning("transferring leadership: the local disk is full", to=replica.cluster.name_of(target))
            replica.raft.transfer_leader(target)
            replica.wake()

    def successor(self) -> int:
        """Return the most up-to-date reachable voter with disk space, or 0 if there is none."""
        transport = self._replica.transport
        full = {member for member, (space, _) in self._others.items() if space is not Space.OVER_QUOTA}
        return best_successor(self._replica.raft, lambda member: member not in full and transport.is_connected(member))


def _put_keys(request: TxnRequest) -> Iterator[bytes]:
    """Yield the keys that either branch of a transaction puts."""
    for op in [*request.success, *request.failure]:
        if op.HasField("request_put"):
            yield op.request_put.key
        elif op.HasField("request_txn"):
            yield from _put_keys(op.request_txn)
