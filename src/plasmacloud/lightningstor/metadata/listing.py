"""Ordered key listings with common prefixes. A page is from one revision, and keys under a prefix are skipped."""

import contextlib
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from plasmacloud.base.keys import prefix_end
from plasmacloud.client import Client, RequestRefused, get
from plasmacloud.client.columns import Columns
from plasmacloud.client.ops import Get
from plasmacloud.lightningstor.metadata.object_change import ModRevisions, as_compares
from plasmacloud.lightningstor.records import NULL, Version, decode_version, head_key, older_key

_FEWEST: Final = 4
_MOST: Final = 1001
_KEYS_PER_READ: Final = 64
"""About this many keys cost as much as a further read. A smaller folder is cheaper to read than to skip."""
_TRY_EVERY: Final = 16


class Rows(NamedTuple):
    """Keys and their records. A common prefix has the value None."""

    keys: list[str]
    values: list[bytes | None]


class PresumptionFailed(Exception):
    """A record on which an optimistic listing was authorized has changed."""


async def walk(
    client: Client,
    base: bytes,
    *,
    prefix: str,
    delimiter: str,
    start: str,
    limit: int,
    revision: int,
    visible: Callable[[bytes], bool] | None = None,
    presumed: ModRevisions = (),
) -> Rows:
    """Return up to ``limit`` rows of the keys under ``base``, from ``start`` on. Delimiters after a NUL are ignored.

    With ``presumed``, the rows are read at the newest revision, at which those records must be unchanged.
    """
    rows = Rows([], [])
    at, end = base + max(prefix, start).encode(), prefix_end(base + prefix.encode())
    page, skip, reads = min(limit, _KEYS_PER_READ) if delimiter else limit, len(base), 0
    while at < end or presumed:
        if presumed:
            first = await client.get_columns_if(as_compares(presumed), get(min(at, end), range_end=end, limit=page))
            if first is None:
                raise PresumptionFailed
            found, revision, presumed = first, first.revision, ()
        else:
            found = await _read_page(client, get(at, range_end=end, limit=page, revision=revision))
        if not delimiter and visible is None:
            return Rows([key[skip:].decode() for key in found.keys], cast(list[bytes | None], found.values))
        position = used = needed = 0
        while position < len(found.keys):
            whole_key, value = found.keys[position], found.values[position]
            position = needed = position + 1
            used += 1
            if visible is not None and not visible(value):
                continue
            key = whole_key[skip:].decode()
            if delimiter and (cut := key.partition("\0")[0].find(delimiter, len(prefix))) >= 0:
                common = key[: cut + len(delimiter)]
                at = prefix_end(base + common.encode())
                position = bisect_left(found.keys, at, position)
                if common >= start:
                    rows.keys.append(common)
                    rows.values.append(None)
            else:
                rows.keys.append(key)
                rows.values.append(value)
            if len(rows.keys) == limit:
                return rows
        if not found.more:
            break
        at, page = max(at, found.keys[-1] + b"\0"), _next_page(needed, used, reads := reads + 1)
    return rows


def _next_page(needed: int, used: int, reads: int) -> int:
    """Return how many keys to read next. The last read has ``used`` some of its first ``needed`` keys.

    Reads stay small among large folders, but some try more keys, to notice where the folders become small again.
    """
    least = _FEWEST if reads % _TRY_EVERY else _KEYS_PER_READ
    return max(least, min(_MOST, _FEWEST * needed, _KEYS_PER_READ * used))


async def _read_page(client: Client, page: Get) -> Columns:
    """Read a page. A fixed revision is the same on every member, so a quorum is needed only if this one lacks it."""
    if page.revision:
        with contextlib.suppress(RequestRefused):
            return await client.get_columns(replace(page, serializable=True))
    return await client.get_columns(page)


async def walk_versions(
    client: Client, bucket: str, *, prefix: str, delimiter: str, after: tuple[str, str], limit: int, revision: int
) -> list[tuple[str, Version | None, bool]]:
    """Return (key, version, is newest) rows; the version is None for a common prefix.

    ``after`` is the key to continue after, with a version position or "".
    """
    after_key, after_place = after
    start = after_key if after_place else after_key + "\0"
    heads = await walk(
        client, head_key(bucket), prefix=prefix, delimiter=delimiter, start=start, limit=limit + 1, revision=revision
    )
    rows = [(key, None if value is None else decode_version(value), True) for key, value in zip(*heads, strict=True)]
    if after_place and rows and rows[0][0] == after_key:
        head = rows[0][1]
        if after_place == NULL:  # if it is gone, repeat versions rather than skip any
            after_place = "0" if head is None else head.place if head.null else head.null_place or "0"
        if head is None or head.place <= after_place:
            del rows[0]
    start = f"{after_key}\0{after_place}\0" if after_place else after_key + "\1"
    older = await walk(
        client, older_key(bucket), prefix=prefix, delimiter=delimiter, start=start, limit=limit, revision=revision
    )
    for key, value in zip(*older, strict=True):
        if value is not None:
            rows.append((key.partition("\0")[0], decode_version(value), False))
    return sorted(rows, key=lambda row: row[0])[:limit]


async def scan_slowly(client: Client, base: bytes, start: str = "") -> AsyncIterator[tuple[str, bytes]]:
    """Yield all records, reading each page at its own revision, for scans that outlast the store's history."""
    while (rows := await walk(client, base, prefix="", delimiter="", start=start, limit=500, revision=0)).keys:
        for key, value in zip(*rows, strict=True):
            yield key, value or b""
        start = rows.keys[-1] + "\0"
