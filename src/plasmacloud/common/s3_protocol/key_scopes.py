"""Decides which services accept an access key that does not record them.

The IAM keys of release 0.2.0 were for S3 only, and those of 0.3.0 also for EC2, but their records look the same. A key
is taken to be from 0.3.0 if the store has an older record that 0.2.0 never wrote.

Rebuilding the metadata, or moving it to a separate store, hides the age of all keys. If 0.3.0 did that, they keep the
access that they had under it. If a later release did, the cluster may never have run 0.3.0, so they are for S3 only.
"""

from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.client import Client, KeyValue, RangeResult, Txn, get
from plasmacloud.common.s3_protocol.access_keys import ACCESS_KEYS, SERVICES, STORE_LINK, AccessKey

_SINCE_0_3: Final = (
    store_keys.CLOSED,
    store_keys.OBJECT_CATALOG,
    store_keys.PROJECTS,
    store_keys.POOL_DIRECTORIES,
    store_keys.POOL_ALLOCATIONS,
)
_REBUILD: Final = store_keys.OBJECT_REBUILD


class _Rewrite(msgspec.Struct):
    """The field of a rebuild's record and of the link to a separate store that tells which release began it."""

    after_0_3: bool = False


async def services_of(main: Client, stored: KeyValue) -> tuple[str, ...]:
    """Return the services that accept a stored key. ``main`` is the cluster's main store."""
    key = msgspec.json.decode(stored.value, type=AccessKey)
    if _lacks_scope(key):
        known, hidden_by_0_3 = await _read_history(main)
        if hidden_by_0_3 or stored.create_revision in known:
            return SERVICES
    return key.services or ("s3",)


async def keys_of_unknown_origin(main: Client, metadata: Client) -> tuple[str, ...]:
    """Return the IDs of the keys that record no services and are not known to be from 0.3.0."""
    known, _ = await _read_history(main)
    return tuple(
        [
            key.id
            async for stored in metadata.scan(ACCESS_KEYS, prefix=True, page=50)
            if _lacks_scope(key := msgspec.json.decode(stored.value, type=AccessKey))
            and stored.create_revision not in known
        ]
    )


def _lacks_scope(key: AccessKey) -> bool:
    return not key.services and key.iam_since_s is not None and not key.policies


async def _read_history(main: Client) -> tuple[range, bool]:
    """Return the revisions at which a key cannot be from 0.2.0, and whether 0.3.0 has hidden the age of the keys."""
    answer = await main.txn(Txn().then(get(STORE_LINK), get(_REBUILD), *(get(it, prefix=True) for it in _SINCE_0_3)))
    link, rebuild, *markers = (result for result in answer.responses if isinstance(result, RangeResult))
    created = [kv.create_revision for result in markers for kv in result]
    hidden_by_0_3 = any(not msgspec.json.decode(kv.value, type=_Rewrite).after_0_3 for kv in (*link, *rebuild))
    if link.first is not None or not created:
        return range(0), hidden_by_0_3  # The revisions of a separate metadata store cannot be compared with these.
    # A rebuild of the metadata stores old keys again.
    return range(min(created) + 1, 1 << 63 if rebuild.first is None else rebuild.first.create_revision), hidden_by_0_3
