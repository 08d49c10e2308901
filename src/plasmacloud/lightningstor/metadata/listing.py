"""Keys in their order, with common prefixes. A page is of one revision; what a prefix hides is skipped, not read."""

from collections.abc import AsyncIterator, Callable
from typing import Final

from plasmacloud.base.keys import prefix_end
from plasmacloud.client import Client
from plasmacloud.lightningstor.records import NULL, Version, decode_version, head_key, older_key

Row = tuple[str, bytes | None]
"""A key and its record, or a common prefix and None."""
_FEWEST: Final = 4
_MOST: Final = 1001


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
) -> list[Row]:
    """Up to ``limit`` rows of the keys under ``base``, from ``start`` on. What follows a NUL has no delimiters."""
    rows: list[Row] = []
    at, end = base + max(prefix, start).encode(), prefix_end(base + prefix.encode())
    page, skip = min(limit, 64) if delimiter else limit, len(base)
    while at < end:
        found, used = await client.get(at, range_end=end, limit=page, revision=revision), 0
        if not delimiter and visible is None:
            return [(kv.key[skip:].decode(), kv.value) for kv in found.kvs]
        for kv in found.kvs:
            if kv.key < at:
                continue
            used += 1
            if visible is not None and not visible(kv.value):
                continue
            key = kv.key[skip:].decode()
            if delimiter and (cut := key.partition("\0")[0].find(delimiter, len(prefix))) >= 0:
                common = key[: cut + len(delimiter)]
                at = prefix_end(base + common.encode())
                if common >= start:
                    rows.append((common, None))
            else:
                rows.append((key, kv.value))
            if len(rows) == limit:
                return rows
        if not found.more:
            break
        at, page = max(at, found.kvs[-1].key + b"\0"), min(_MOST, _FEWEST * used)
    return rows


async def walk_versions(
    client: Client, bucket: str, *, prefix: str, delimiter: str, after: tuple[str, str], limit: int, revision: int
) -> list[tuple[str, Version | None, bool]]:
    """Key, version (None: a common prefix) and whether that is the newest. ``after``: a key, and a version or ""."""
    after_key, after_place = after
    start = after_key if after_place else after_key + "\0"
    heads = await walk(
        client, head_key(bucket), prefix=prefix, delimiter=delimiter, start=start, limit=limit + 1, revision=revision
    )
    rows = [(key, None if value is None else decode_version(value), True) for key, value in heads]
    if after_place and rows and rows[0][0] == after_key:
        head = rows[0][1]
        if after_place == NULL:  # if that is gone, versions come twice rather than never
            after_place = "0" if head is None else head.place if head.null else head.null_place or "0"
        if head is None or head.place <= after_place:
            del rows[0]
    start = f"{after_key}\0{after_place}\0" if after_place else after_key + "\1"
    older = await walk(
        client, older_key(bucket), prefix=prefix, delimiter=delimiter, start=start, limit=limit, revision=revision
    )
    rows += [(key.partition("\0")[0], decode_version(value), False) for key, value in older if value is not None]
    return sorted(rows, key=lambda row: row[0])[:limit]


async def scan_slowly(client: Client, base: bytes, prefix: str = "") -> AsyncIterator[tuple[str, bytes]]:
    """For work that outlasts the store's history: each page is of its own moment."""
    start = ""
    while rows := await walk(client, base, prefix=prefix, delimiter="", start=start, limit=500, revision=0):
        for key, value in rows:
            yield key, value or b""
        start = rows[-1][0] + "\0"
