"""The store migration for access keys that do not record their services, and so are valid for S3 only.

The IAM keys of release 0.2.0 were for S3 only, and those of 0.3.0 also for EC2, but their records look the same. A key
is taken to be from 0.3.0 if the store has an older record that 0.2.0 never wrote.

Rebuilding the metadata hides the age of all keys. If 0.3.0 did that, they keep the access that they had under it. If a
later release did, the cluster may never have run 0.3.0, so they stay valid for S3 only. So do the keys in a separate
metadata store, whose revisions say nothing about the main store's records.
"""

from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, RangeResult, Txn, get, mod_revision, put
from plasmacloud.common.s3_protocol.access_keys import ACCESS_KEYS, SERVICES, STORE_LINK, AccessKey
from plasmacloud.control.level_census import fields_of
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.lightningstor.metadata.settings import write_settings

_SINCE_0_3: Final = (
    store_keys.CLOSED,
    store_keys.OBJECT_CATALOG,
    store_keys.PROJECTS,
    store_keys.POOL_DIRECTORIES,
    store_keys.POOL_ALLOCATIONS,
)
_LAST_REVISION: Final = (1 << 63) - 1


async def record_key_scopes(client: Client) -> None:
    """Admit the keys of release 0.3.0 to the EC2 API. Raises `PlasmaError`."""
    revisions = await _revisions_of_0_3(client)
    async for stored in client.scan(ACCESS_KEYS, prefix=True, page=50):
        key = decode_or_none(stored, AccessKey)
        if key and _lacks_scope(key) and stored.create_revision in revisions:
            write = put(stored.key, rewrite(stored, msgspec.structs.replace(key, services=SERVICES)))
            if not await write_settings(client, [mod_revision(stored.key) == stored.mod_revision], [write]):
                raise PlasmaError(f"the access key {key.id} has changed during its migration")


def _lacks_scope(key: AccessKey) -> bool:
    return not key.services and key.iam_since_s is not None and not key.policies


async def _revisions_of_0_3(client: Client) -> range:
    """Return the revisions at which a key that records no services counts as one of 0.3.0."""
    reads = (get(STORE_LINK), get(store_keys.OBJECT_REBUILD), *(get(it, prefix=True) for it in _SINCE_0_3))
    answer = await client.txn(Txn().then(*reads))
    link, rebuilds, *markers = (result for result in answer.responses if isinstance(result, RangeResult))
    rebuild = rebuilds.first
    if link.first is not None:
        return range(0)
    if rebuild is not None and not fields_of(rebuild).get("after_0_3"):
        return range(_LAST_REVISION)
    if not (created := [kv.create_revision for result in markers for kv in result]):
        return range(0)
    return range(min(created) + 1, _LAST_REVISION if rebuild is None else rebuild.create_revision)
