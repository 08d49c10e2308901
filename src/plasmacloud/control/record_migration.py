"""Converts all JSON records below a prefix while servers use them, for the store migrations."""

from collections.abc import Callable
from typing import Final, TypeVar

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, KeyValue, Txn, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite

R = TypeVar("R", bound=msgspec.Struct)
_PAGE: Final = 200
_ATTEMPTS: Final = 20


async def migrate_records(client: Client, prefix: str, kind: type[R], convert: Callable[[str, R], R | None]) -> None:
    """Replace each record by ``convert(key, record)``, unless that is None or equal. Raises `PlasmaError`.

    Each record has its own transaction, and is converted again if another writer was faster. Unknown fields and leases
    are kept. A value that is no ``kind`` is left alone.
    """
    async for stored in client.scan(prefix, prefix=True, page=_PAGE):
        await _migrate_record(client, stored, kind, convert)


async def _migrate_record(
    client: Client, first: KeyValue, kind: type[R], convert: Callable[[str, R], R | None]
) -> None:
    key = first.key.decode(errors="replace")
    stored: KeyValue | None = first
    for _ in range(_ATTEMPTS):
        if stored is None or (record := decode_or_none(stored, kind)) is None:
            return
        if (converted := convert(key, record)) is None or converted == record:
            return
        write = put(stored.key, rewrite(stored, converted), lease=stored.lease)
        if (await client.txn(Txn().when(mod_revision(stored.key) == stored.mod_revision).then(write))).succeeded:
            return
        stored = (await client.get(stored.key)).first
    raise PlasmaError(f"the record {key} kept changing during its migration")
