"""Reading of JSON records whose damage must not stop the reader."""

from typing import Protocol, TypeVar

import msgspec

T = TypeVar("T")


class _Stored(Protocol):
    @property
    def value(self) -> bytes: ...


def decode_or_none(stored: _Stored | bytes | None, kind: type[T]) -> T | None:
    """Decode a JSON document, or the value of a key of the store. Return None if it is missing or invalid."""
    if stored is None:
        return None
    try:
        return msgspec.json.decode(stored.value if hasattr(stored, "value") else stored, type=kind)
    except (msgspec.MsgspecError, UnicodeError):
        return None
