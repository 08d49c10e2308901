"""Encodes a changed JSON record without losing what a later release has put into it.

Every writer that replaces a record which others also write encodes it with `rewrite`. A report that one server builds
from its own state, such as a registration, is encoded afresh: it must not repeat the claims of an earlier process.

Keeping a field is not always enough, because a writer that does not understand a setting may contradict it. A later
release can therefore state its level in a record, and this release then refuses to change the record.
"""

from typing import TYPE_CHECKING, Any, Final

import msgspec

from plasmacloud.base.release_levels import LEVEL, LevelError, release_of
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client.ops import Txn, delete, mod_revision, put
from plasmacloud.client.types import KeyValue

if TYPE_CHECKING:
    from plasmacloud.client import Client

NEEDED_LEVEL: Final = "needed_level"


def rewrite(stored: KeyValue | bytes | None, record: msgspec.Struct) -> bytes:
    """Encode ``record`` with the unknown fields of the version that it replaces, if any. Raises `LevelError`.

    Within a list, a record is recognized by its first field.
    """
    before = decode_or_none(stored, dict) or {}  # A damaged record can be replaced.
    if isinstance(needed := before.pop(NEEDED_LEVEL, 0), int) and needed > LEVEL:
        name = stored.key.decode(errors="replace") if isinstance(stored, KeyValue) else type(record).__name__
        raise LevelError(
            f"release {release_of(LEVEL)} is too old to change the record {name}",
            hint=f"use release {release_of(needed)}",
        )
    after = msgspec.to_builtins(record, str_keys=True)
    if before.get("uuid") == after.get("uuid"):  # Otherwise the name has been reused.
        _copy_unknown(record, before, after)
    return msgspec.json.encode(after)


async def swap_record(
    client: "Client", key: str, stored: KeyValue | None, record: msgspec.Struct | None, txn: Txn | None = None
) -> bool:
    """Rewrite or, with None, delete a record if it is still as ``stored``, and return whether it was.

    ``txn`` has further conditions and writes. Raises `ClientError` and `LevelError`.
    """
    write = delete(key) if record is None else put(key, rewrite(stored, record))
    unchanged = mod_revision(key) == (0 if stored is None else stored.mod_revision)
    return (await client.txn((Txn() if txn is None else txn).when(unchanged).then(write))).succeeded


def _copy_unknown(value: object, before: object, after: Any) -> None:
    """Add the fields of ``before`` that ``value`` has no place for to ``after``, which is ``value`` as plain JSON."""
    if isinstance(value, msgspec.Struct) and isinstance(before, dict):
        known = dict(zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True))
        for name, content in before.items():
            if name not in known:
                after.setdefault(name, content)
            elif content and isinstance(content, dict | list):
                child = getattr(value, known[name])
                if isinstance(child, msgspec.Struct) and name not in after:  # It was omitted as a default.
                    after[name] = msgspec.to_builtins(child, str_keys=True)
                if name in after:
                    _copy_unknown(child, content, after[name])
    elif isinstance(value, dict) and isinstance(before, dict):
        for item, (key, encoded) in zip(value.values(), after.items(), strict=True):
            _copy_unknown(item, before.get(key), encoded)
    elif isinstance(value, tuple | list) and isinstance(before, list):
        for item, encoded in zip(value, after, strict=True):
            if isinstance(item, msgspec.Struct) and isinstance(encoded, dict):
                first = item.__struct_encode_fields__[0]
                same = (each for each in before if isinstance(each, dict) and each.get(first) == encoded.get(first))
                _copy_unknown(item, next(same, None), encoded)
