"""The published assessment of the cluster, which `operations.health.assessor` writes.

Both keys are on the assessor's lease, so they disappear when it dies, hangs or falls behind. They sort before all
other records, so that no mirror's watch receives them.
"""

import contextlib
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.client import RangeResult, RequestRefused, Txn, get

if TYPE_CHECKING:
    from plasmacloud.client import Client

SUMMARY: Final = store_keys.ASSESSMENT + "summary"
OVERVIEW: Final = store_keys.ASSESSMENT + "overview"
FEW_VMS: Final = 100
"""Up to this number of VMs, a reader assesses the cluster itself in less time than it would wait for the assessor."""


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """What the assessment covers: ``keys`` records below ``prefixes``, as of ``revision``.

    ``metrics`` are the cluster's metrics in Prometheus' text format.
    """

    revision: int
    prefixes: tuple[str, ...]
    keys: int
    vms: int
    metrics: str


async def read_summary(client: "Client") -> tuple[Summary | None, int]:
    """Return the summary, if there is a readable one, and the store's revision. Raises `ClientError`."""
    with contextlib.suppress(RequestRefused, msgspec.MsgspecError):
        if (answer := await client.get(SUMMARY)).first is not None:
            return msgspec.json.decode(answer.kvs[0].value, type=Summary), answer.header.revision
    return None, 0


async def is_accessible(client: "Client") -> bool:
    """Return whether the store user may read the assessment. One from an earlier release need not."""
    try:
        await client.get(SUMMARY, count_only=True)
    except RequestRefused:
        return False
    return True


async def is_current(client: "Client", summary: Summary) -> bool:
    """Return whether no assessed record has been written or deleted since. Raises `ClientError`."""
    since = summary.revision + 1
    newer = (get(prefix, prefix=True, min_mod_revision=since, limit=1, keys_only=True) for prefix in summary.prefixes)
    try:
        answer = await client.txn(Txn().then(*newer))
    except RequestRefused:
        return False
    ranges = [each for each in answer.responses if isinstance(each, RangeResult)]
    return not any(each.kvs for each in ranges) and sum(each.count for each in ranges) == summary.keys
