"""The queue of keys whose replicas may be out of date, and the record of what the destination has refused.

Each change adds its key to the outbox in the same transaction. The leader sends the object's current state, and removes
the key unless it was added again. So an outage of any length costs one record per key, and repeats are harmless.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.client import Client, Txn, delete, missing, put
from plasmacloud.client.ops import Op
from plasmacloud.client.types import TxnResult
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.records import outbox_key, pack, refusal_key
from plasmacloud.lightningstor.sites.precedence import NEWER

CUSTOMER_KEY: Final = "CustomerKey"
CONFLICT: Final = "Conflict"
_BATCH: Final = 50


class Cause(StrEnum):
    """Why a key is in the outbox. ``OVERWRITE`` is the operator's decision to replace a newer object."""

    CHANGE = "change"
    BACKFILL = "backfill"
    RESTORE = "restore"
    OVERWRITE = "overwrite"


class Pending(msgspec.Struct, frozen=True, array_like=True):
    """An outbox entry. ``changed_ms`` is 0 in those of early releases. With ``same_data``, only metadata changed."""

    cause: Cause = Cause.CHANGE
    changed_ms: int = 0
    same_data: bool = False


class Refusal(msgspec.Struct, frozen=True):
    """Why a key has not been replicated since ``since_ms``. A key that is ``retried`` also stays in the outbox."""

    code: str
    message: str
    since_ms: int
    pending: Pending
    retried: bool = False


decode_refusal: Final = msgspec.msgpack.Decoder(Refusal).decode


def decode_pending(value: bytes) -> Pending:
    return msgspec.msgpack.decode(value, type=Pending) if value else Pending()


async def enqueue(client: Client, bucket: str, entries: Sequence[tuple[str, Pending]], *, again: bool) -> list[str]:
    """Queue the keys that are not queued yet, and return them. Refused keys are queued only with ``again``."""
    queued = []
    for start in range(0, len(entries), _BATCH):
        batch = entries[start : start + _BATCH]
        puts = [
            Txn()
            .when(missing(outbox_key(bucket, key)), *([] if again else [missing(refusal_key(bucket, key))]))
            .then(put(outbox_key(bucket, key), pack(pending)))
            for key, pending in batch
        ]
        results = zip(batch, (await client.txn(Txn().then(*puts))).responses, strict=True)
        queued += [key for (key, _), result in results if isinstance(result, TxnResult) and result.succeeded]
    return queued


async def requeue_outdated(client: Client, bucket: str) -> bool:
    """Have the changes that lost against newer objects judged again, and return whether there are any."""
    entries = [
        (record.key.removeprefix(refusal_key(bucket)).decode(), refusal.pending)
        async for record in client.scan(refusal_key(bucket), prefix=True)
        if (refusal := decode_refusal(record.value)).code == NEWER
    ]
    await enqueue(client, bucket, entries, again=True)
    return bool(entries)


async def count_pending(client: Client, bucket: str) -> int:
    return (await client.get(outbox_key(bucket), prefix=True, count_only=True)).count


def forget_destination(bucket: str) -> list[Op]:
    """Return the operations that remove what is known about a bucket's destination."""
    prefixes = refusal_key(bucket), records.transfer_key(bucket)
    return [*(delete(prefix, prefix=True) for prefix in prefixes), delete(records.progress_key(bucket))]
