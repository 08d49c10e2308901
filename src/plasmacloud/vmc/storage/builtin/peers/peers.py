"""A storage server's judgement of its peers: whom to probe, for whom to wait, and which side is at fault.

It does no I/O, and time is an argument. Safety does not depend on it: a wrong verdict costs a stall, a handover or a
resync, because every change of roles is still a commit of `decisions.steps`.
"""

import math
from collections.abc import Collection, Mapping
from typing import Final

from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.vmc.model.failover_settings import SHARED_OUTAGE_S, FailoverSettings
from plasmacloud.vmc.model.inventory import Host
from plasmacloud.vmc.model.storage_links import LinkState, StorageLinks
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.storage.builtin.decisions.state import Peer, Remedy
from plasmacloud.vmc.storage.builtin.settings import LEASE_S
from plasmacloud.vmc.storage.shared.nbd.peer_probe import Observation, Response
from plasmacloud.vmc.storage.shared.tls import address_of

SETTLE_S: Final = 5.0
"""The time within which servers that start together, or lose the store together, have all registered."""
_MAX_TOLERANCE_S: Final = 20.0
"""Guests' writes wait meanwhile, and a Linux guest resets a SCSI or SATA disk after 30 s."""
_DIAGNOSIS_S: Final = 5.0
"""The time that servers and hosts need to confirm and publish which links are down."""
_SELF_SUSPICION_S: Final = 60.0
"""How long a server that has lost all its peers waits for their reports, in case its own watch is stuck."""
_BACKOFF_S: Final = 10.0
"""A mirror that breaks this soon after an interruption is attributed to it, because TCP resumes late."""
_MAINTENANCE_S: Final = 30 * 60.0
_WITNESSES: Final = 3


class Peers:
    """The other servers of a pool, as the server ``name`` sees them. Its owner keeps the public fields current."""

    def __init__(self, name: str) -> None:
        self.observations: Mapping[str, Observation] = {}
        self.settings = FailoverSettings()
        self.hosts: Mapping[str, Host] = {}
        self.stopped: Collection[str] = ()  # the machines without a host that have announced their stop
        self.zones: Mapping[str, str] = {}
        self.is_settled = True
        self.alive: Mapping[str, DiskServer] = {}
        self._name = name
        self._machines: Mapping[str, str] = {}
        self._known: dict[str, DiskServer] = {}  # also the servers whose lease has ended
        self._absent_since: dict[str, float] = {}
        self._lacked_store_at = -math.inf  # when this server last lacked its registration, except at its start

    def register(self, servers: Mapping[str, DiskServer], machines: Mapping[str, str], now: float) -> None:
        """Note which servers hold a lease, and on which machines they run."""
        self.alive = {name: server for name, server in servers.items() if name != self._name}
        self._machines = machines
        self._known |= self.alive
        self._absent_since = {name: self._absent_since.get(name, now) for name in self._known if name not in servers}

    def restart_absences(self, now: float) -> None:
        """Restart the absent peers' timers, because nothing is known about them while the store is unreachable."""
        self._absent_since = dict.fromkeys(self._absent_since, now)
        if self._known:
            self._lacked_store_at = now

    @property
    def tolerance_s(self) -> float:
        """The length of an interruption that changes no role, beyond what the servers' own leases allow."""
        return min(self.settings.lease_s, _MAX_TOLERANCE_S) if self.settings.lease_s > LEASE_S else 0.0

    def survey(self, now: float) -> dict[str, Peer]:
        """Return what is known about each server, apart from the facts that depend on a disk."""
        (poor, well), excused = self.connectivity(), self.excused(now)
        answers = {Response.ANSWERS: True, Response.PENDING: None}
        return {
            name: Peer(
                address=address_of(self.alive[name]) if name in self.alive else "",
                answers=name in self.alive and answers.get(self._response(name), False),
                failing=name in self.alive and bool(self.alive[name].problem),
                excused=name in excused,
                well_connected=name in well if name in well or name in poor else None,
            )
            for name in (self._name, *self.alive, *excused)
        }

    def responding(self, *responses: Response) -> frozenset[str]:
        """Return the live servers whose probes have one of these results."""
        return frozenset(name for name in self.alive if self._response(name) in responses)

    def kept_power(self, disk: str, names: Collection[str]) -> frozenset[str]:
        """Return the named servers whose secondary replica of a disk still has its unflushed writes."""
        reports = {name: self.alive[name].lost_power for name in names if name in self.alive}
        return frozenset(name for name, disks in reports.items() if disks is not None and disk not in disks)

    def with_faulty_replica(self, disk: str) -> frozenset[str]:
        """Return the live servers that report a local error of their replica of a disk."""
        return frozenset(name for name, peer in self.alive.items() if disk in peer.faulty_replicas)

    def _response(self, name: str) -> Response:
        return self.observations[name].response if name in self.observations else Response.PENDING

    # -- probes and reports -----------------------------------------------------------------------------------------

    def to_probe(self, partners: Collection[str]) -> dict[str, str]:
        """Return the addresses to probe: the ``partners``, which share a disk, and servers that help locate a fault."""
        suspects = {name for name, seen in self.observations.items() if name in self.alive and _is_suspect(seen)}
        names = {*partners, *suspects, *(name for name, peer in self.alive.items() if self._name in peer.links)}
        if suspects or self._is_accused():
            # Each server begins with its successors, so that no server is the witness of all others.
            ring = sorted(self.alive, key=lambda name: (name < self._name, name))
            by_machine = {self._machines[name]: name for name in ring if self._is_remote(name)}
            witnesses = list(by_machine.values())
            may_be_alone = self.responding(Response.SILENT).issuperset(witnesses[:_WITNESSES])
            names.update(witnesses if may_be_alone else witnesses[:_WITNESSES])
        return {name: address_of(self._known[name]) for name in names if name in self._known}

    def report(self) -> dict[str, str]:
        """Return the value of `DiskServer.links`."""
        states = {name: _link_state(seen) for name, seen in sorted(self.observations.items()) if self._is_remote(name)}
        links = {name: state.value for name, state in states.items() if state is not None}
        return links if set(links.values()) - {LinkState.OK.value} or self._is_accused() else {}

    def _is_remote(self, name: str) -> bool:
        return name in self.alive and self._machines[name] != self._machines.get(self._name)

    def _is_accused(self) -> bool:
        return any(peer.links.get(self._name, LinkState.OK) != LinkState.OK for peer in self.alive.values())

    def connectivity(self) -> tuple[frozenset[str], frozenset[str]]:
        """Return the servers that are known to be poorly connected, and those known to be well connected."""
        reports = {name: peer.links for name, peer in self.alive.items()} | {self._name: self.report()}
        links = StorageLinks(reports, self._machines)
        outage_s = max((self.observations[name].down_s for name in self.responding(Response.SILENT)), default=None)
        is_tolerated = self.settings.suspension is not None or (outage_s is not None and outage_s < self.tolerance_s)
        is_tolerated = is_tolerated or self._has_one_uplink()
        return links.poorly_connected() - ({self._name} if is_tolerated else set()), links.well_connected()

    def _has_one_uplink(self) -> bool:
        """Return whether all peers are in one other zone. The link between two zones is the fault of neither."""
        own = self.zones.get(self._machines.get(self._name, ""))
        others = {self.zones.get(self._machines[name]) for name in self.alive if self._is_remote(name)}
        return own is not None and len(others) == 1 and others.isdisjoint((own, None))

    # -- waiting ----------------------------------------------------------------------------------------------------

    def excused(self, now: float) -> frozenset[str]:
        """Return the servers without a lease whose absence the cluster's lease setting still tolerates."""
        excused_s = self.tolerance_s - (failure_timeout_s(LEASE_S) - LEASE_S)  # A longer lease has covered the rest.
        return frozenset(
            name
            for name, since in self._absent_since.items()
            if now < since + excused_s
            and self._response(name) is not Response.REFUSES
            and not self._is_confirmed_dead(name)
        )

    def is_overdue(self, name: str, now: float) -> bool:
        """Return whether guests should stop waiting for an in-sync secondary on this server."""
        seen = self.observations.get(name) or Observation()
        if seen.response is Response.REFUSES or name not in self._known:
            return True
        if name in self.alive:
            return seen.is_confirmed_down and seen.down_s >= self._limit_s(name)
        if name in self.excused(now):
            return False
        is_down = seen.is_down and (self.is_settled or seen.is_confirmed_down)
        return is_down or now >= self._absent_since[name] + SETTLE_S

    def _limit_s(self, name: str) -> float:
        """Return how long a server that holds its lease may be silent."""
        remote, peer = set(filter(self._is_remote, self.alive)), self.alive[name]
        is_alone = len({self._machines[each] for each in remote}) > 1 and remote <= self.responding(Response.SILENT)
        awaits_report = is_alone and self._name not in peer.links
        return _SELF_SUSPICION_S if awaits_report else failure_timeout_s(self.tolerance_s + _DIAGNOSIS_S)

    def remedy(self, name: str, created_at: float, broken_at: float, now: float) -> Remedy:
        """Decide what to do about a broken mirror. One reconnection for each interruption prevents a loop."""
        seen = self.observations.get(name) or Observation()
        if self.is_overdue(name, now):
            return Remedy.DROP
        if name not in self.alive or seen.is_down or seen.answered_at <= broken_at:
            return Remedy.WAIT
        return Remedy.RECONNECT if seen.interrupted_at > max(created_at, broken_at - _BACKOFF_S) else Remedy.DROP

    def rebuild_delay_s(self, name: str) -> float:
        """Return how long a disk waits for its replica on this server, before it is copied to another one."""
        if self._is_confirmed_dead(name):
            return 0.0
        return max(self.settings.lease_s, failure_timeout_s(LEASE_S)) + SETTLE_S

    def may_return_late(self, name: str, now: float) -> bool:
        """Return whether a server has yet to return from a recent outage that cut this one off too."""
        seen = self.observations.get(name) or Observation()
        if seen.response is Response.REFUSES or self._is_confirmed_dead(name):
            return False
        is_registering = seen.response is Response.ANSWERS and name not in self.alive
        is_away = is_registering or seen.answered_at < self._lacked_store_at
        return is_away and now < self._lacked_store_at + SHARED_OUTAGE_S

    def is_in_maintenance(self, name: str, missing_s: float) -> bool:
        """Return whether a drain or a stop explains the absence of a server that has been missing for this long."""
        if self._is_confirmed_dead(name) or (name in self.alive and self._response(name) is not Response.SILENT):
            return False
        if self.settings.suspension is not None:
            return True
        kept = {host.name for host in self.hosts.values() if host.keeps_disks}.union(self.stopped)
        kept -= {machine for server, machine in self._machines.items() if server != name}  # It has a new server.
        # A server that left before this process started may be on any of these machines.
        return missing_s < _MAINTENANCE_S and (self._known[name].host in kept if name in self._known else bool(kept))

    def _is_confirmed_dead(self, name: str) -> bool:
        host = self.hosts.get(self._known[name].host) if name in self._absent_since else None
        return host is not None and host.confirmed_dead


def _is_suspect(seen: Observation) -> bool:
    return seen.response is Response.SILENT or seen.loss.is_suspect


def _link_state(seen: Observation) -> LinkState | None:
    if seen.response is Response.SILENT and seen.is_confirmed_down:
        return LinkState.DOWN
    if seen.loss.is_lossy:
        return LinkState.LOSSY
    return LinkState.OK if seen.response is Response.ANSWERS else None
