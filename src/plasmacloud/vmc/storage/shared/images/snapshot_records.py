"""Creates and changes the records of snapshots. The functions raise `ImageRefused` and `ClientError`."""

import time
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.client import Client, Txn, missing, mod_revision, put
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.vmc.model.records import COPIES, decode_record
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.shared.images.protocol import DiskNotHere, DiskTakenAway, ImageRefused, TakeSnapshot

_ATTEMPTS: Final = 10


async def reserve_snapshot(client: Client, server: str, request: TakeSnapshot) -> Snapshot:
    """Write the record. Only the primary can do that, so a lock in the caller keeps the names unique."""
    stored = (await client.get(COPIES + request.disk)).first
    if stored is None or (copies := decode_record(stored.value, Copies)).server != server or copies.deleted:
        raise DiskNotHere
    others = decode_snapshots(await client.get(f"{SNAPSHOTS}{copies.uuid}/", prefix=True))
    if any(other.name == request.name and not other.deleted for other in others):
        raise ImageRefused(f"there is already a snapshot {request.name!r}", hint="choose another name")
    fields = msgspec.structs.asdict(request) | {"uuid": copies.uuid, "pool": copies.pool}
    servers = (server,) if request.single_use else copies.complete
    snapshot = Snapshot(**fields, taker=server, servers=servers, created_ns=time.time_ns())
    txn = Txn().when(missing(snapshot.key), mod_revision(COPIES + request.disk) == stored.mod_revision)
    if not (await client.txn(txn.then(put(snapshot.key, msgspec.json.encode(snapshot))))).succeeded:
        raise DiskTakenAway
    return snapshot


async def amend_snapshot(client: Client, key: str, change: Callable[[Snapshot], Snapshot]) -> Snapshot | None:
    """Change a record, and return the result, or None if the snapshot was already deleted."""
    for _ in range(_ATTEMPTS):
        if not (found := decode_snapshots(stored := await client.get(key))) or found[0].deleted:
            return None
        if (changed := change(found[0])) == found[0] or await swap_record(client, key, stored.first, changed):
            return changed
    raise ImageRefused("the change of a snapshot kept conflicting with concurrent changes", hint="try again")
