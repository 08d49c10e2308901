"""A snapshot of the store, which is the only input of the health assessment."""

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from plasmacloud.client import ClientError, RequestRefused
from plasmacloud.cluster.records import DRILLS, DrillRecord
from plasmacloud.common.network_model.records import PREFIX as NETWORKS
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.flaredb.records import PREFIX as METRICS
from plasmacloud.flaredb.records import RegionMap
from plasmacloud.lightningstor.layout import DiskLayout
from plasmacloud.lightningstor.records import CLUSTER as OBJECTS
from plasmacloud.operations.backup.records import REPORTS, Report
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader, View
from plasmacloud.vmc.model.records import Copies, DiskServer, Move
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.service import vms

if TYPE_CHECKING:
    from plasmacloud.client import Client, ClusterView

PREFIXES: Final = (
    *vms.PREFIXES,
    records.MOVES,
    records.COPIES,
    records.SERVERS,
    REPORTS,
    DRILLS,
    OBJECTS,
    METRICS,
    NETWORKS,
)
"""The key prefixes from which a `Snapshot` is built."""
_ANSWER_S: Final = 1.0
_KINDS: Final[Mapping[str, type[Any]]] = {
    records.MOVES: Move,
    records.COPIES: Copies,
    records.SERVERS: DiskServer,
    REPORTS: Report,
    DRILLS: DrillRecord,
}


class Member(msgspec.Struct, frozen=True):
    """A voting member of the store."""

    name: str
    answers: bool


class StoreHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The health of ChainFire's voting members. ``leader`` is empty if there is none."""

    members: tuple[Member, ...]
    leader: str
    term: int = 0

    @property
    def silent(self) -> list[str]:
        """Members that do not answer."""
        return [member.name for member in self.members if not member.answers]

    @property
    def spare(self) -> int:
        """How many more members the store can lose. Negative if it has no quorum."""
        return len(self.members) - len(self.silent) - (len(self.members) // 2 + 1)


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the cluster at one moment.

    ``moves``: each VM's moves, newest last. ``store``: None for etcd, which does not report member health.
    ``lost_since_ns``: when a watcher first saw each host without its lease. ``drills``: newest first.
    """

    inventory: Inventory
    disks: ReplicaStatus
    moves: Mapping[str, tuple[Move, ...]]
    store: StoreHealth | None
    now_ns: int
    lost_since_ns: Mapping[str, int] = {}
    backups: tuple[Report, ...] = ()
    drills: tuple[DrillRecord, ...] = ()
    objects: DiskLayout = DiskLayout({})
    metrics: RegionMap = RegionMap({})
    networks: NetworkState = NetworkState({})


class SnapshotReader:
    """Builds snapshots from views of the store, decoding each version of a record only once."""

    def __init__(self) -> None:
        self._inventory = InventoryReader()
        self._known: dict[str, tuple[int, Any]] = {}  # by key: its version, and the record

    def read(
        self, view: View, store: StoreHealth | None, now_ns: int, lost_since_ns: Mapping[str, int] | None = None
    ) -> Snapshot:
        """Build a snapshot, skipping records that cannot be decoded."""
        before, self._known = self._known, {}
        moves: dict[str, list[Move]] = {}
        servers: dict[str, DiskServer] = {}
        copies: dict[str, Copies] = {}
        backups: list[Report] = []
        drills: list[DrillRecord] = []
        for key, kv in view.items():
            kind = _KINDS.get(key[: key.find("/", key.find("/v1/") + len("/v1/")) + 1])
            if kind is None:
                continue
            known = before.get(key)
            if known is None or known[0] != kv.mod_revision:
                known = kv.mod_revision, _decode(kv.value, kind)
            self._known[key] = known
            match known[1]:
                case Move() as move:
                    moves.setdefault(key.removeprefix(records.MOVES).partition("/")[0], []).append(move)
                case DiskServer() as server:
                    servers[server.name] = server
                case Copies(deleted=False) as disk:
                    copies[records.disk_name(disk.vm, disk.uuid)] = disk
                case Report() as report:
                    backups.append(report)
                case DrillRecord() as drill:
                    drills.append(drill)
        of_data = {key: kv for key, kv in view.items() if key.startswith((OBJECTS, METRICS))}
        return Snapshot(
            inventory=self._inventory.read(view),
            disks=ReplicaStatus(servers, copies),
            moves={vm: tuple(found) for vm, found in moves.items()},
            store=store,
            now_ns=now_ns,
            lost_since_ns=lost_since_ns or {},
            objects=DiskLayout(of_data),
            metrics=RegionMap(of_data),
            networks=NetworkState(view),
            backups=tuple(backups),
            drills=tuple(sorted(drills, key=lambda drill: drill.at_ns, reverse=True)),
        )


def _decode(value: bytes, kind: type[Any]) -> Any:
    try:
        return records.decode_record(value, kind)
    except msgspec.MsgspecError:
        return None


async def read_store_health(client: "Client") -> StoreHealth | None:
    """Return the health of the store's members, or None for etcd. Raises `ClientError` if no member answers."""
    try:
        seen = await client.cluster_view()
    except RequestRefused:
        return None
    voters = sorted((member for member in seen.members if member.role == "voter"), key=lambda member: member.name)
    names = {member.id: member.name for member in seen.members}
    if seen.from_leader:
        members = [Member(each.name, each.active or each.id == seen.leader_id) for each in voters]
    else:  # without the leader's view, ask each member directly
        members = [Member(each.name, await _answers(client, each.client_urls)) for each in voters]
    leads = seen.from_leader or sum(member.answers for member in members) > len(members) // 2
    leader = names.get(seen.leader_id, "") if leads else ""
    return StoreHealth(members=tuple(members), leader=leader, term=seen.raft_term)


async def read_last(client: "Client", store: StoreHealth) -> Snapshot:
    """Read a possibly stale snapshot from one member's local state. Raises `ClientError`."""
    view = {}
    for prefix in PREFIXES:
        for kv in await client.get(prefix, prefix=True, serializable=True):
            view[kv.key.decode(errors="surrogateescape")] = kv
    return SnapshotReader().read(view, store, time.time_ns())


async def _answers(client: "Client", urls: tuple[str, ...]) -> bool:
    for url in urls:
        try:
            view: ClusterView = await client.cluster_view(url, timeout=_ANSWER_S)
        except ClientError:
            continue
        return bool(view.members)
    return False
