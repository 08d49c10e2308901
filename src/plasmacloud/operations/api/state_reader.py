"""Reads groups of records from the store at one revision."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from plasmacloud.client import RangeResult, Txn, get
from plasmacloud.operations.api.state import Part, prefixes_of
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.service.store_health import StoreHealth, read_store_health

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def read_parts(client: "Client", parts: Sequence[Part]) -> tuple[View, StoreHealth | None]:
    """Return the records, and for the part ``health`` the state of the store. Raises `ClientError`.

    That part can also be read without quorum: nothing can have changed since it was lost, so any member's copy will do.
    """
    store = await read_store_health(client) if "health" in parts else None
    if store is not None and store.spare < 0:
        results = [await client.get(prefix, prefix=True, serializable=True) for prefix in prefixes_of(parts)]
    else:
        answer = await client.txn(Txn().then(*(get(prefix, prefix=True) for prefix in prefixes_of(parts))))
        results = [result for result in answer.responses if isinstance(result, RangeResult)]
    found = sorted((kv for result in results for kv in result), key=lambda kv: kv.key)
    return {kv.key.decode(errors="surrogateescape"): kv for kv in found}, store
