"""What a server remembers about the other replicas of one disk, and about its VM's host. It does no I/O."""

from collections import Counter
from collections.abc import Collection
from typing import Final

from plasmacloud.vmc.model.failover_settings import SHARED_OUTAGE_S
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.decisions.state import PoolView, ReplicaState
from plasmacloud.vmc.storage.builtin.peers.peers import Peers
from plasmacloud.vmc.storage.shared.disks.membership import members, secondaries
from plasmacloud.vmc.storage.shared.nbd.peer_probe import Response

_CATCH_UP_ATTEMPTS: Final = 3
_CATCH_UP_S: Final = 120.0
"""An outdated replica stops delaying and interrupting a full copy once its resyncs have failed this often and for this
long. An overloaded server or store fails several resyncs of every disk within seconds, and full copies would add load.
A replica whose server reports a local error gets the attempts, but not the time.
"""
_HOST_RETRY_S: Final = 4.0
"""The time in which a host withdraws its report after an interruption has ended."""


class DiskPeers:
    """Tracks one disk's replicas on other servers. After a restart, it assumes that each was once in sync."""

    def __init__(self, copies: Copies) -> None:
        self.partners: frozenset[str] = frozenset()
        """The servers that have to be probed for this disk."""
        self._once_complete = set(copies.holders) - {copies.joining}
        self._attempts = Counter[str]()
        self._first_failed_at: dict[str, float] = {}  # by server with an outdated replica
        self._faulty: Collection[str] = ()
        self._resync = ("", 0)  # the server and the epoch of the last resync
        self._missing_since: dict[str, float] = {}
        self._excused_at: dict[str, float] = {}
        self._host_cut_off_since: float | None = None

    def observe(
        self, copies: Copies, replica: ReplicaState, view: PoolView, now: float, faulty: Collection[str] = ()
    ) -> None:
        """Note the current record, and the servers that report their replica as ``faulty``."""
        if copies.joining and self._resync != (resync := (copies.joining, copies.joined_in(copies.joining))):
            self._resync = resync
            self._attempts[copies.joining] += 1
        for name in copies.complete:
            del self._attempts[name]
        kept = (name for name in self._once_complete.intersection(copies.holders) if not view.peer(name).failing)
        self._once_complete = {*kept, *copies.complete}
        self._faulty = faulty
        self._first_failed_at = {
            name: self._first_failed_at.get(name, now)
            for name in self._once_complete
            if self._attempts[name] > (name == copies.joining)  # A running attempt has not failed.
        }
        missing = set(copies.holders) - members(copies) - copies.diverged.keys()
        self._missing_since = {name: self._missing_since.get(name, now) for name in missing}
        self.partners = frozenset(self._partners(copies, replica, view)) - {view.name}

    def _partners(self, copies: Copies, replica: ReplicaState, view: PoolView) -> Collection[str]:
        if copies.server != view.name:
            return copies.complete
        candidates: list[str] = []
        usable = 0
        for name in view.order:
            if usable < view.wanted or name in copies.holders:
                candidates.append(name)
                may_join = False not in (view.peer(name).answers, view.peer(name).well_connected)
                usable += name in copies.complete or (may_join and name not in replica.avoided)
        return (*secondaries(copies), *candidates)

    def _may_be_slow(self, name: str) -> bool:
        return name in self._first_failed_at and name not in self._faulty

    def _is_given_up(self, name: str, now: float) -> bool:
        has_time_left = self._may_be_slow(name) and now < self._first_failed_at[name] + _CATCH_UP_S
        return self._attempts[name] >= _CATCH_UP_ATTEMPTS and not has_time_left

    def outdated(self, copies: Copies, now: float) -> frozenset[str]:
        """Return the servers whose replica was once in sync, and so needs only the changes."""
        return frozenset(
            name
            for name in self._once_complete.difference(copies.complete, copies.diverged)
            if not self._is_given_up(name, now) or name == copies.joining
        )

    def expected(self, peers: Peers, candidates: Collection[str], now: float) -> frozenset[str]:
        """Return the missing servers that are still waited for. A live one must be among the ``candidates``."""
        expected = set()
        for name, since in self._missing_since.items():
            if self._is_given_up(name, now) or (name in peers.alive and name not in candidates):
                continue
            awaits_retry = self._may_be_slow(name) and name in peers.responding(Response.ANSWERS)
            if awaits_retry or peers.is_in_maintenance(name, now - since):
                self._excused_at[name] = now
            due = max(since, self._excused_at.get(name, since)) + peers.rebuild_delay_s(name)
            # Repeated outages must not delay the rebuild forever.
            if now < due or (now < since + SHARED_OUTAGE_S and peers.may_return_late(name, now)):
                expected.add(name)
        return frozenset(expected)

    def host_reaches(self, host: str, copies: Copies, view: PoolView, peers: Peers, now: float) -> dict[str, bool]:
        """Return which replicas the VM's host reaches. This server counts as unreachable only after a delay."""
        record = peers.hosts[host].record if host in peers.hosts and peers.hosts[host].ready else None
        by_address = record.reaches if record is not None else {}
        addresses = {name: peers.alive[name].address for name in copies.synced if name in peers.alive}
        reaches = {name: by_address[address] for name, address in addresses.items() if address in by_address}
        if copies.server != view.name or by_address.get(view.address, True) or not view.settled:
            self._host_cut_off_since = None
            return reaches
        if self._host_cut_off_since is None:
            self._host_cut_off_since = now
        is_last_chance = any(peers.is_overdue(name, now) for name in addresses)
        if is_last_chance or now >= self._host_cut_off_since + max(_HOST_RETRY_S, peers.tolerance_s):
            reaches[view.name] = False
        return reaches
