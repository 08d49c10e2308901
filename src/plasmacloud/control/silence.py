"""The silence of a restored cluster: it does not act on the outside world until the operator resumes it.

A restored store has the addresses and credentials of the original's replicas, receivers and backup destinations, but
older data, and the original may still be running. Every job that sends something out therefore asks `is_silent` first.

`plasma cluster init --from-backup` calls `silence`. To cover every other way of restoring, a backup's snapshot is taken
while the store holds a record with the store's own ID. A restored store has another ID, so it recognizes itself.

The restore has also undone every revocation since the backup. The same write therefore suspends all credentials, until
root has reviewed them (`iam.access_review`). That comes first, and a rehearsal may do it without resuming.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Final

from plasmacloud.base import store_keys
from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.client import Client, ClientError, Txn, delete, exists, missing, put
from plasmacloud.client.errors import RequestRefused
from plasmacloud.rpc.status import StatusCode

_PREFIX: Final = store_keys.BACKUP + "silence/"
SILENT: Final = _PREFIX + "on"
RESUME_COMMAND: Final = "plasma backup resume"
REVIEW_COMMAND: Final = "plasma iam review"
PAUSED: Final = "replication, forwarding, webhooks, alerts, notifications, lifecycle expiry, metrics expiry and backups"
_SNAPSHOTS: Final = _PREFIX + "snapshots/"
_ABANDONED_NS: Final = 3600 * 10**9
_POLL_S: Final = 2.0
REMINDER: Final = f"{PAUSED} are paused since the restore; unless this is a rehearsal, run: {RESUME_COMMAND}"


class UnreviewedAccess(PlasmaError):
    """A restored cluster cannot resume before its access has been reviewed. Nothing was changed."""

    exit_code = ExitCode.NOT_EXECUTED


async def is_silent(client: Client, *, serializable: bool = False) -> bool:
    """Return whether the cluster was restored and has not been resumed. Raises `ClientError`.

    A ``serializable`` answer needs no quorum, but may be stale.
    """
    try:
        answer = await client.get(_PREFIX, prefix=True, serializable=serializable)
    except RequestRefused as error:
        if error.code != StatusCode.PERMISSION_DENIED:
            raise
        return False  # A store user that is limited to its service's keys must keep working after an upgrade.
    if any(record.key == SILENT.encode() for record in answer.kvs):
        return True
    for record in answer.kvs:
        if record.value != b"%x" % answer.header.cluster_id:
            with contextlib.suppress(ClientError):  # Status watches only this key.
                await client.txn(Txn().when(exists(record.key)).then(put(SILENT), put(store_keys.UNREVIEWED_ACCESS)))
            return True
    return False


async def until_resumed(client: Client) -> None:
    """Hold a background job for as long as the cluster is silent. Raises `ClientError`."""
    while True:
        if not await is_silent(client):
            return
        await asyncio.sleep(_POLL_S)


async def silence(client: Client) -> None:
    await client.txn(Txn().then(put(SILENT), put(store_keys.UNREVIEWED_ACCESS)))


async def resume(client: Client) -> None:
    """End the silence. Raises `UnreviewedAccess` and `ClientError`."""
    txn = Txn().when(missing(store_keys.UNREVIEWED_ACCESS)).then(delete(_PREFIX, prefix=True))
    if not (await client.txn(txn)).succeeded:
        raise UnreviewedAccess("the restored cluster's access has not been reviewed", hint=f"run `{REVIEW_COMMAND}`")


@contextlib.asynccontextmanager
async def marked_for_backup(client: Client) -> AsyncIterator[int]:
    """Yield a revision. A snapshot that is taken in this block and includes that revision restores as a silent store.

    A store that is full refuses the record, but must still be backed up. The revision is then 0.
    """
    now_ns, revision = time.time_ns(), 0
    key = f"{_SNAPSHOTS}{now_ns:020}"
    abandoned = delete(_SNAPSHOTS, range_end=f"{_SNAPSHOTS}{now_ns - _ABANDONED_NS:020}")
    try:
        with contextlib.suppress(RequestRefused):
            store_id = (await client.get(key)).header.cluster_id
            revision = (await client.txn(Txn().then(abandoned, put(key, f"{store_id:x}")))).header.revision
        yield revision
    finally:
        with contextlib.suppress(ClientError):
            await client.delete(key)
