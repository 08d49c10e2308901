"""Decides which services accept an access key that does not record them.

The IAM keys of release 0.2.0 were for S3 only, and those of 0.3.0 also for EC2, but their records look the same. A key
is known to be from 0.3.0 if the store has an older record that 0.2.0 never wrote. Any other key is valid for S3 only,
because an upgrade must not widen a credential.
"""

from typing import Final

import msgspec

from plasmacloud.client import Client, KeyValue, RangeResult, Txn, get
from plasmacloud.common.s3_protocol.access_keys import ACCESS_KEYS, SERVICES, STORE_LINK, AccessKey

_SINCE_0_3: Final = (
    "/plasmacloud/cluster/v1/closed",
    "/plasmacloud/s3/v1/catalog",
    "/plasmacloud/projects/v1/",
    "/plasmacloud/vmc/directories/v1/",
    "/plasmacloud/vmc/allocations/v1/",
)
_REBUILD: Final = "/plasmacloud/s3/v1/rebuild"


async def services_of(main: Client, stored: KeyValue) -> tuple[str, ...]:
    """Return the services that accept a stored key. ``main`` is the cluster's main store."""
    key = msgspec.json.decode(stored.value, type=AccessKey)
    if _lacks_scope(key) and stored.create_revision in await _revisions_since_0_3(main):
        return SERVICES
    return key.services or ("s3",)


async def keys_of_unknown_origin(main: Client, metadata: Client) -> tuple[str, ...]:
    """Return the IDs of the keys that are limited to S3 although they may have been issued for EC2."""
    known = await _revisions_since_0_3(main)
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


async def _revisions_since_0_3(main: Client) -> range:
    """Return the revisions at which a new key's record was certainly not written for release 0.2.0."""
    answer = await main.txn(Txn().then(get(STORE_LINK), get(_REBUILD), *(get(it, prefix=True) for it in _SINCE_0_3)))
    link, rebuild, *markers = (result for result in answer.responses if isinstance(result, RangeResult))
    created = [kv.create_revision for result in markers for kv in result]
    if link.first is not None or not created:
        return range(0)  # The revisions of a separate metadata store cannot be compared with these.
    # A rebuild of the metadata stores old keys again.
    return range(min(created) + 1, 1 << 63 if rebuild.first is None else rebuild.first.create_revision)
