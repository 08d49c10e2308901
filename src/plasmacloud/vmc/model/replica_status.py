"""The location and replication status of disks, for display."""

import functools
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from plasmacloud.client import KeyValue, RangeResult, Txn, get
from plasmacloud.vmc.model.records import COPIES, SERVERS, Copies, DiskServer, decode_record, disk_name

if TYPE_CHECKING:
    from plasmacloud.client import Client


class ReplicaStatus(msgspec.Struct, frozen=True):
    """The live storage servers by name, and the replica records of all undeleted disks by disk name."""

    servers: Mapping[str, DiskServer]
    copies: Mapping[str, Copies]

    def of(self, pool: str) -> dict[str, Copies]:
        """Return the disks of one pool."""
        return {disk: copies for disk, copies in self.copies.items() if copies.pool == pool}

    def stand_ins(self, server: str) -> list[DiskServer]:
        """Return the standby servers for a server's shared directory."""
        return [other for other in self.servers.values() if other.stands_in_for == server]

    def is_safe(self, copies: Copies) -> bool:
        """Return whether the disk is being served and would survive the loss of its primary."""
        spare = (copies.in_sync and copies.replica in self.servers) or bool(self.stand_ins(copies.server))
        return spare and copies.server in self.servers

    def say(self, copies: Copies) -> str:
        """Describe a disk's replication status."""
        server, replica = copies.server, copies.replica
        if not copies.in_sync and (waiting := self.stand_ins(server)):
            how = "is on standby" if server in self.servers else "is waiting for its lock"
            return f"in the shared directory of {server}; the server at {waiting[0].address} {how}"
        if server not in self.servers:
            if copies.in_sync:
                return f"{replica} is taking over from {server}"
            return f"the only up-to-date copy is on {server}, which is offline"
        if copies.in_sync:
            return f"in sync on {server} and {replica}"
        others = [name for name, other in self.servers.items() if other.pool == copies.pool and name != server]
        if not others:
            return f"one copy, on {server}: the pool has no other server online"
        return f"one copy, on {server}: syncing a replica to {replica or others[0]}"

    def plain(self, copies: Copies) -> dict[str, Any]:
        """Return a disk's replication status as plain data for JSON output."""
        replica = copies.replica or None
        return {"server": copies.server, "replica": replica, "in_sync": copies.in_sync, "says": self.say(copies)}


async def read_replica_status(client: "Client") -> ReplicaStatus:
    """Read the servers and replicas at one revision, skipping undecodable records."""
    answer = await client.txn(Txn().then(get(SERVERS, prefix=True), get(COPIES, prefix=True)))
    found = [kv for result in answer.responses if isinstance(result, RangeResult) for kv in result]
    return replica_status_in({kv.key.decode(errors="replace"): kv for kv in found})


def replica_status_in(view: Mapping[str, KeyValue]) -> ReplicaStatus:
    """Extract the servers and replicas from a view, skipping undecodable records."""
    servers = [it for key, kv in view.items() if key.startswith(SERVERS) and (it := _read(kv.value, DiskServer))]
    copies = [
        it for key, kv in view.items() if key.startswith(COPIES) and (it := _read(kv.value, Copies)) and not it.deleted
    ]
    return ReplicaStatus(
        {server.name: server for server in servers}, {disk_name(each.vm, each.uuid): each for each in copies}
    )


@functools.lru_cache(maxsize=10_000)
def _read(value: bytes, kind: Any) -> Any:
    try:
        return decode_record(value, kind)
    except msgspec.MsgspecError:
        return None
