"""The location and replication status of disks."""

import functools
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.address import is_loopback
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.units import format_elapsed, format_size
from plasmacloud.client import KeyValue, RangeResult, Txn, get
from plasmacloud.vmc.model.known_servers import KNOWN_SERVERS, KnownServer, offline_among
from plasmacloud.vmc.model.live_restores import ARRIVALS, RestoreProgress, parse_live_restore
from plasmacloud.vmc.model.records import COPIES, PREFIX, SERVERS, VMS, VmSpec
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, ResyncProgress, disk_name
from plasmacloud.vmc.model.trash import is_trashed

if TYPE_CHECKING:
    from plasmacloud.client import Client

REBALANCES: Final = PREFIX + "rebalances/"
"""Each pool's `Rebalance`. A user or the pool writes it, and the pool deletes it when it is finished."""
SERVER_REPORTS: Final = store_keys.VMC + "server-reports/v1/"
"""Versions of the records in `SERVERS` that differ only in their progress and usage figures.

They are for display, and lie outside the range that agents and storage servers watch.
"""
PREFIXES: Final = (SERVERS, SERVER_REPORTS, COPIES, REBALANCES)
"""The key prefixes from which a `ReplicaStatus` is built."""


class ReplicaMove(msgspec.Struct, frozen=True, kw_only=True):
    """A replica that moves from one server to another."""

    source: str
    target: str


class Rebalance(msgspec.Struct, frozen=True, kw_only=True):
    """The planned moves of a pool's rebalance, by disk name."""

    pool: str
    moves: dict[str, ReplicaMove]
    reason: str = ""  # set if the pool has started it by itself


class ReplicaStatus(msgspec.Struct, frozen=True):
    """The live storage servers by name, the replicas of all undeleted disks by disk name, and rebalances by pool."""

    servers: Mapping[str, DiskServer]
    copies: Mapping[str, Copies]
    rebalances: Mapping[str, Rebalance] = {}
    offline: Mapping[str, DiskServer] = {}
    """The expected servers that are not live, if `KNOWN_SERVERS` was read. No failover depends on them."""

    @property
    def listed(self) -> list[DiskServer]:
        """The live and the offline servers, sorted by name."""
        return [server for _, server in sorted({**self.offline, **self.servers}.items())]

    def of(self, pool: str) -> dict[str, Copies]:
        """Return the disks of one pool."""
        return {disk: copies for disk, copies in self.copies.items() if copies.pool == pool}

    def active(self, pool: str) -> dict[str, DiskServer]:
        """Return the live servers of one pool, without the standbys of shared directories."""
        return {name: it for name, it in self.servers.items() if it.pool == pool and not it.stands_in_for}

    def is_full(self, pool: str) -> bool:
        """Return whether no server of the pool has space for another disk."""
        servers = self.active(pool).values()
        return any(it.full for it in servers) and all(it.full or it.problem for it in servers)

    def stand_ins(self, server: str) -> list[DiskServer]:
        """Return the standby servers for a server's shared directory."""
        return [other for other in self.servers.values() if other.stands_in_for == server]

    def machines(self) -> dict[str, str]:
        """Return the machine of each live server: its ``--host``, or else a server's name that stands for its address.

        Servers on a loopback address without ``--host`` count as separate machines, as in a test cluster.
        """
        by_ip: dict[str, str] = {}
        for server in sorted(self.servers.values(), key=lambda it: (not it.host, it.name)):
            by_ip.setdefault(ip_of(server.address), server.host or server.name)
        by_ip[""] = ""
        return {name: it.host or by_ip[ip_of(it.address)] or name for name, it in self.servers.items()}

    def sources(self, copies: Copies) -> list[DiskServer]:
        """Return the live servers that serve the disk or could take it over with all acknowledged writes.

        A server with a failing disk counts only if there is no other.
        """
        if copies.backend:
            return [server for server in self.active(copies.pool).values() if not server.problem]
        found = [self.servers[name] for name in copies.complete if name in self.servers]
        found += self.stand_ins(copies.server)
        return [server for server in found if not server.is_failing_for(copies.disk)] or found[:1]

    def is_safe(self, copies: Copies) -> bool:
        """Return whether the disk is being served and would survive the loss of any one machine."""
        sources = self.sources(copies)
        places = {it.host or it.name for it in sources}
        if not all(it.host for it in sources):
            places = min(places, {ip_of(it.address) or it.name for it in sources}, key=len)
        return len(places) > 1 and (copies.server in self.servers or bool(copies.backend)) and not copies.awaited

    def stranded_on(self, machine: str) -> list[str]:
        """Return the disks of which an offline machine has writes that no online server has. This needs `offline`."""
        servers = {name for name, server in self.offline.items() if server.host == machine}
        return sorted(
            disk
            for disk, copies in self.copies.items()
            if servers.intersection(copies.diverged if self.sources(copies) else (*copies.complete, *copies.diverged))
        )

    def resync(self, copies: Copies) -> ResyncProgress | None:
        """Return the progress of the disk's resync, if its primary reports one."""
        primary = self.servers.get(copies.server)
        found = primary.resyncs.get(copies.disk) if primary else None
        return found if found is not None and found.to == copies.joining else None

    def describe_resync(self, copies: Copies) -> str:
        """Say what the primary itself reports about a resync: its progress and its last error. That may be nothing."""
        resync, primary = self.resync(copies), self.servers.get(copies.server)
        error = primary.resync_errors.get(copies.disk) if primary else None
        parts = [f"syncing a replica to {resync.to}{format_progress(resync)}"] if resync else []
        return "; ".join([*parts, f"the last resync failed ({error})"] if error else parts)

    def say(self, copies: Copies, *, progress: bool = True) -> str:
        """Describe a disk's replication status, with the command that it needs from an operator, if any."""
        if copies.backend:
            return f"stored in {copies.backend}{'' if self.sources(copies) else ', which no host can reach'}"
        promote = f"plasma pool promote {copies.vm}"
        if copies.awaited:
            return (
                f"the store was restored; waiting for {', '.join(copies.awaited)}, which may have newer data; "
                f"to continue without: plasma pool end-roll-call {' '.join(copies.awaited)}"
            )
        status = self._describe(copies, progress=progress)
        if copies.diverged:
            choices = (f"`{promote} --server {name} --accept-data-loss`" for name in self.choices(copies))
            return (
                f"{status}; the data on {', '.join(copies.diverged)} has diverged and is kept; "
                f"choose the data to continue with: {' or '.join(choices)}"
            )
        outdated = [name for name in copies.holders if name in self.servers]
        if outdated and not self.sources(copies):
            return f"{status}; to continue from an older replica: {promote} --server {outdated[0]} --accept-data-loss"
        return status

    def restore(self, copies: Copies) -> RestoreProgress | None:
        """Return the state of the disk's live restore, if it depends on one."""
        if ARRIVALS not in copies.volumes or copies.deleted:
            return None
        if (primary := self.servers.get(copies.server)) is None:
            return RestoreProgress(rollback=copies.restored, problem="its primary replica is offline")
        progress = primary.restores.get(copies.disk) or RestoreProgress(rollback="")
        rollback = progress.rollback if parse_live_restore(progress.rollback) else copies.restoring or copies.restored
        return msgspec.structs.replace(progress, rollback=rollback)

    def awaited_bytes(self, spec: VmSpec) -> Counter[str]:
        """Return the space that a VM's live restore still needs on each replica, by drive class.

        As in a `SpaceLedger`, the empty class stands for all drives.
        """
        awaited, copies = Counter[str](), self.copies.get(spec.disk)
        if not spec.restore_bytes or spec.deleted:
            return awaited
        progress = self.restore(copies) if copies else None
        if progress is None and not parse_live_restore(spec.rollback):
            return awaited
        for volume, size_bytes in spec.restore_bytes:
            awaited.update(dict.fromkeys({"", spec.drive_classes.get(volume, "")}, size_bytes))
        if progress is not None and progress.total_bytes and spec.rollback in ("", progress.rollback):
            awaited &= Counter(dict.fromkeys(awaited, progress.total_bytes - progress.done_bytes))
        return awaited

    def describe_restore(self, copies: Copies) -> str:
        """Describe the disk's live restore, or return an empty string."""
        if (restore := self.restore(copies)) is None:
            return ""
        backup = f" {source.backup_name}" if (source := parse_live_restore(restore.rollback)) else ""
        progress = format_progress(
            ResyncProgress(to="", done_bytes=restore.done_bytes, total_bytes=restore.total_bytes)
        )
        problem = restore.problem and f"; it is held up: {restore.problem}"
        return f"restoring from the backup{backup}{progress}, on which it still depends{problem}"

    def choices(self, copies: Copies) -> list[str]:
        """Return the servers between whose diverged replicas an operator can choose."""
        return list(dict.fromkeys((copies.server, *copies.diverged)))

    def _describe(self, copies: Copies, *, progress: bool) -> str:
        server, synced = copies.server, [name for name in copies.synced if name in self.servers]
        if not copies.synced and (waiting := self.stand_ins(server)):
            how = "is on standby" if server in self.servers else "is waiting for its lock"
            return f"in the shared directory of {server}; the server at {waiting[0].address} {how}"
        if server not in self.servers:
            if synced:
                return f"{synced[0]} is taking over from {server}"
            if copies.synced:
                return f"the up-to-date copies are on {_joined(copies.complete)}, which are offline"
            return f"the only up-to-date copy is on {server}, which is offline"
        said = f"in sync on {_joined((server, *synced))}" if synced else f"one copy, on {server}"
        if copies.joining in self.servers:
            resync = self.describe_resync(copies) if progress else ""
            return f"{said}: {resync or f'the replica on {copies.joining} is not in sync yet'}"
        if synced:
            return said if self.is_safe(copies) else f"{said}, which share a machine or have a failing disk"
        resync = self.describe_resync(copies)
        return said + (self._why_alone(copies) or (resync and f": {resync}"))

    def _why_alone(self, copies: Copies) -> str:
        others = [it for name, it in self.active(copies.pool).items() if name != copies.server]
        machines = self.machines()
        apart = [it for it in others if machines[it.name] != machines[copies.server]]
        if not apart:
            return f": the pool has no {'server on another machine' if others else 'other server'} online"
        if all(it.full or it.problem for it in apart):
            return ": " + ", ".join(f"{it.name} is {'failing' if it.problem else 'full'}" for it in apart)
        if impaired := [it.name for it in apart if any(drive.problem for drive in it.drives)]:
            return f": a drive of {impaired[0]} has failed"
        return ""

    def plain(self, copies: Copies) -> dict[str, Any]:
        """Return a disk's replication status as plain data for JSON output."""
        return {
            "server": copies.server,
            "replica": next(iter(copies.synced), copies.joining) or None,
            "in_sync": bool(copies.synced),
            "complete": list(copies.complete),
            "diverged": list(copies.diverged),
            "resync": msgspec.to_builtins(self.resync(copies)),
            "says": self.say(copies),
            "restore": (restore := self.restore(copies))
            and {**msgspec.to_builtins(restore), "says": self.describe_restore(copies)},
        }


def ip_of(address: str) -> str:
    """Return the host part of an address or URL, or an empty string for loopback, which identifies no machine."""
    host = address.rpartition("//")[2].rpartition(":")[0].strip("[]")
    return "" if not host or is_loopback(host) else host


def format_progress(resync: ResyncProgress) -> str:
    """Format a resync's progress for the end of a sentence: `` (25% of 4.0 GiB, 30 s left)``."""
    if resync.stalled:
        return " (no progress for over a minute)"
    if not resync.total_bytes:
        return ""
    left = f", {format_elapsed(resync.left_s * 10**9, decimals=0)} left" if resync.left_s else ""
    return f" ({min(100, resync.done_bytes * 100 // resync.total_bytes)}% of {format_size(resync.total_bytes)}{left})"


def _joined(names: Iterable[str]) -> str:
    *first, last = names
    return f"{', '.join(first)} and {last}"


async def read_replica_status(client: "Client", *, with_trash: bool = False) -> ReplicaStatus:
    """Read the servers and replicas at one revision, skipping undecodable records."""
    answer = await client.txn(Txn().then(*(get(prefix, prefix=True) for prefix in PREFIXES)))
    found = [kv for result in answer.responses if isinstance(result, RangeResult) for kv in result]
    return replica_status_in({kv.key.decode(errors="replace"): kv for kv in found}, with_trash=with_trash)


def latest_version(view: Mapping[str, KeyValue], key: str, stored: KeyValue) -> KeyValue:
    """Return a stored record or, for a storage server that has reported since, the record with that report's value."""
    report = view.get(SERVER_REPORTS + key.removeprefix(SERVERS)) if key.startswith(SERVERS) else None
    if report is None or report.mod_revision < stored.mod_revision:
        return stored
    return msgspec.structs.replace(stored, value=report.value, mod_revision=report.mod_revision)


_decode_cached = functools.lru_cache(maxsize=10_000)(decode_or_none)


def replica_status_in(view: Mapping[str, KeyValue], *, with_trash: bool = False) -> ReplicaStatus:
    """Extract the servers and replicas from a view, skipping undecodable records. See `InventoryReader`."""

    def decoded(prefix: str, kind: Any) -> list[Any]:
        stored = (latest_version(view, key, kv) for key, kv in view.items() if key.startswith(prefix))
        return [it for kv in stored if (it := _decode_cached(kv.value, kind))]

    servers = {server.name: server for server in decoded(SERVERS, DiskServer)}
    return ReplicaStatus(
        servers,
        {it.disk: it for it in decoded(COPIES, Copies) if not it.deleted and (with_trash or not is_trashed(it.vm))},
        {each.pool: each for each in decoded(REBALANCES, Rebalance)},
        offline_among(decoded(KNOWN_SERVERS, KnownServer), servers),
    )


def find_disk(view: Mapping[str, KeyValue], vm: str, uuid: str) -> str:
    """Return the name of a VM's disk, from a view that includes the VMs' specs."""
    spec = decode_or_none(view.get(VMS + vm), VmSpec)
    return spec.disk if spec is not None and spec.uuid == uuid else disk_name(vm, uuid)
