"""Reserves the name of a snapshot before it is taken."""

import time

import msgspec

from plasmacloud.client import Client, Txn, missing, mod_revision, put
from plasmacloud.vmc.model.records import COPIES, Copies, decode_record
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots
from plasmacloud.vmc.storage.shared.images.protocol import GAVE_WAY, NOT_HERE, ImageRefused, TakeSnapshot


async def reserve_snapshot(client: Client, server: str, request: TakeSnapshot) -> Snapshot:
    """Write the record. Only the primary can do that, so a lock in the caller keeps the names unique."""
    stored = (await client.get(COPIES + request.disk)).first
    if stored is None or (copies := decode_record(stored.value, Copies)).server != server or copies.deleted:
        raise ImageRefused(NOT_HERE)
    others = decode_snapshots(await client.get(f"{SNAPSHOTS}{copies.uuid}/", prefix=True))
    if any(other.name == request.name and not other.deleted for other in others):
        raise ImageRefused(f"there is already a snapshot {request.name!r}", hint="choose another name")
    fields = msgspec.structs.asdict(request) | {"uuid": copies.uuid, "pool": copies.pool}
    snapshot = Snapshot(**fields, taker=server, servers=copies.complete, created_ns=time.time_ns())
    txn = Txn().when(missing(snapshot.key), mod_revision(COPIES + request.disk) == stored.mod_revision)
    if not (await client.txn(txn.then(put(snapshot.key, msgspec.json.encode(snapshot))))).succeeded:
        raise ImageRefused(GAVE_WAY)
    return snapshot
