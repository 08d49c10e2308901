"""A snapshot of the store, which is the only input of the health assessment."""

import functools
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from plasmacloud.backup.catalog.entries import CATALOG, ENTRIES, Entry
from plasmacloud.backup.coverage import Coverage, unconfirmed_keys
from plasmacloud.backup.records import CONFIRMED_KEYS, EXCLUDED, LOST, REPORTS, UNCONFIRMED_SEALING_KEY, Report
from plasmacloud.backup.reports import with_catalog
from plasmacloud.base.store_keys import BACKUP_PLACES
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.cluster.records import ALIVE, DRILLS, MACHINES, DrillRecord, MachineStatus
from plasmacloud.common.network_model.records import PREFIX as NETWORKS
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.control.silence import SILENT
from plasmacloud.flaredb.records import PREFIX as METRICS
from plasmacloud.flaredb.records import RegionMap
from plasmacloud.lightningstor.layout import DiskLayout
from plasmacloud.lightningstor.records import CLUSTER as OBJECTS
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import FAILOVER, SUSPENSION_KEY
from plasmacloud.vmc.model.incidents import INCIDENTS, Incident
from plasmacloud.vmc.model.interruptions import INTERRUPTIONS, InterruptionLog
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader, View
from plasmacloud.vmc.model.known_servers import KNOWN_SERVERS, KnownServer, offline_among
from plasmacloud.vmc.model.lease_terms import LEASE_TERMS
from plasmacloud.vmc.model.records import Move
from plasmacloud.vmc.model.replica_status import REBALANCES, SERVER_REPORTS, Rebalance, ReplicaStatus, latest_version
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.protection import Protections
from plasmacloud.vmc.service.store_health import StoreHealth
from plasmacloud.vmc.sites.records import PREFIX as SITES
from plasmacloud.vmc.sites.records import SiteState
from plasmacloud.vmc.storage.shared.disks.placement import Placement

if TYPE_CHECKING:
    from plasmacloud.client import Client

PREFIXES: Final = (
    *vms.PREFIXES,
    records.MOVES,
    records.COPIES,
    records.SERVERS,
    SERVER_REPORTS,
    REBALANCES,
    FAILOVER,
    REPORTS,
    *ENTRIES,
    BACKUP_PLACES,
    CONFIRMED_KEYS,
    UNCONFIRMED_SEALING_KEY,
    EXCLUDED,
    LOST,
    SILENT,
    DRILLS,
    MACHINES,
    ALIVE,
    OBJECTS,
    METRICS,
    NETWORKS,
    SITES,
    LEASE_TERMS,
    INTERRUPTIONS,
    INCIDENTS,
    KNOWN_SERVERS,
)
"""The key prefixes from which a `Snapshot` is built."""
_KINDS: Final[Mapping[str, type[Any]]] = {
    records.MOVES: Move,
    records.SERVERS: DiskServer,
    REBALANCES: Rebalance,
    REPORTS: Report,
    CATALOG: Entry,
    DRILLS: DrillRecord,
    ALIVE: MachineStatus,
    INTERRUPTIONS: InterruptionLog,
    INCIDENTS: Incident,
    KNOWN_SERVERS: KnownServer,
}


class Snapshot(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """The state of the cluster at one moment.

    ``moves``: each VM's moves, newest last. ``store``: None for etcd, which does not report member health.
    ``lost_since_ns``: when a watcher first saw each host without its lease. ``drills``: newest first.
    ``machines``: how many machines have joined; 0 unless `plasma cluster init` created the cluster.
    """

    inventory: Inventory
    disks: ReplicaStatus
    moves: Mapping[str, tuple[Move, ...]]
    store: StoreHealth | None
    now_ns: int
    lost_since_ns: Mapping[str, int] = {}
    failover_suspended: bool = False
    silent: bool = False
    backups: tuple[Report, ...] = ()
    coverage: Coverage = Coverage()
    unconfirmed_keys: tuple[str, ...] = ()
    drills: tuple[DrillRecord, ...] = ()
    objects: DiskLayout = DiskLayout({})
    metrics: RegionMap = RegionMap({})
    networks: NetworkState = NetworkState({})
    site: SiteState = SiteState()
    machines: int = 0
    statuses: tuple[MachineStatus, ...] = ()
    interruptions: Mapping[str, InterruptionLog] = {}
    absent: tuple[str, ...] = ()
    """The machines that have joined and do not report."""
    incidents: tuple[Incident, ...] = ()
    """The stored ones, which `find_incidents` brings up to date."""
    unchecked: tuple[str, ...] = ()
    """The hosts that were lost after ``store`` was polled."""

    @property
    def has_quorum(self) -> bool:
        """Whether the records are current. Without a quorum, they show the moment at which it was lost."""
        return self.store is None or self.store.spare >= 0

    @functools.cached_property
    def protections(self) -> Protections:
        """The failover simulations, which all parts of the assessment share."""
        return Protections(self.inventory, self.store, self.disks, suspended=self.failover_suspended)

    @functools.cached_property
    def placement(self) -> Placement:
        return Placement(self.inventory, self.disks)


class SnapshotReader:
    """Builds snapshots from views of the store, decoding each version of a record only once."""

    def __init__(self) -> None:
        self._inventory = InventoryReader()
        self._known: dict[str, tuple[bytes, Any]] = {}  # by key: the value, and its record

    def read(
        self, view: View, store: StoreHealth | None, now_ns: int, lost_since_ns: Mapping[str, int] | None = None
    ) -> Snapshot:
        """Build a snapshot, skipping records that cannot be decoded."""
        before, self._known = self._known, {}
        moves: dict[str, list[Move]] = {}
        servers: dict[str, DiskServer] = {}
        rebalances: dict[str, Rebalance] = {}
        backups: list[Report] = []
        entries: list[Entry] = []
        drills: list[DrillRecord] = []
        statuses: list[MachineStatus] = []
        interruptions: dict[str, InterruptionLog] = {}
        incidents: list[Incident] = []
        known_servers: list[KnownServer] = []
        for key, kv in view.items():
            kind = _KINDS.get(key[: key.find("/", key.find("/v1/") + len("/v1/")) + 1])
            if kind is None:
                continue
            known, value = before.get(key), latest_version(view, key, kv).value
            if known is None or known[0] != value:
                known = value, _decode(value, kind)
            self._known[key] = known
            match known[1]:
                case Move() as move:
                    moves.setdefault(key.removeprefix(records.MOVES).partition("/")[0], []).append(move)
                case DiskServer() as server:
                    servers[server.name] = server
                case Rebalance() as rebalance:
                    rebalances[rebalance.pool] = rebalance
                case Report() as report:
                    backups.append(report)
                case Entry() as entry:
                    entries.append(entry)
                case DrillRecord() as drill:
                    drills.append(drill)
                case MachineStatus() as status:
                    statuses.append(status)
                case InterruptionLog() as log:
                    interruptions[key.removeprefix(INTERRUPTIONS)] = log
                case Incident() as incident:
                    incidents.append(incident)
                case KnownServer() as known_server:
                    known_servers.append(known_server)
        of_data = {key: kv for key, kv in view.items() if key.startswith((OBJECTS, METRICS))}
        joined = [key.removeprefix(MACHINES) for key in view if key.startswith(MACHINES)]
        inventory = self._inventory.read(view)
        return Snapshot(
            inventory=inventory,
            disks=ReplicaStatus(servers, inventory.replicas.copies, rebalances, offline_among(known_servers, servers)),
            incidents=tuple(incidents),
            moves={vm: tuple(found) for vm, found in moves.items()},
            store=store,
            now_ns=now_ns,
            lost_since_ns=lost_since_ns or {},
            objects=DiskLayout(of_data),
            metrics=RegionMap(of_data),
            networks=NetworkState(view),
            site=SiteState.of(view),
            failover_suspended=SUSPENSION_KEY in view,
            silent=SILENT in view,
            machines=len(joined),
            absent=tuple(name for name in joined if ALIVE + name not in view),
            statuses=tuple(statuses),
            interruptions=interruptions,
            backups=with_catalog(backups, entries, inventory),
            unconfirmed_keys=unconfirmed_keys(view) + ("sealed secrets",) * (UNCONFIRMED_SEALING_KEY in view),
            coverage=Coverage.of(view),
            drills=tuple(sorted(drills, key=lambda drill: drill.at_ns, reverse=True)),
        )


def _decode(value: bytes, kind: type[Any]) -> Any:
    return decode_or_none(value, kind)


async def read_last(client: "Client", store: StoreHealth) -> Snapshot:
    """Read a possibly stale snapshot from one member's local state. Raises `ClientError`."""
    view = {}
    for prefix in PREFIXES:
        for kv in await client.get(prefix, prefix=True, serializable=True):
            view[kv.key.decode(errors="surrogateescape")] = kv
    return SnapshotReader().read(view, store, time.time_ns())
