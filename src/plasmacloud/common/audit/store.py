"""Appending, reading and expiring audit log entries in the store."""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import (
    Client,
    Compare,
    KeyValue,
    Op,
    Order,
    RangeResult,
    RequestRefused,
    SortBy,
    Txn,
    delete,
    get,
    mod_revision,
    put,
)
from plasmacloud.common.audit import chain, entries
from plasmacloud.common.audit.entries import BEGINNING, AuditOutcome, Event, Link

_PAUSE_S: Final = 1.0
_DAY_S: Final = 24 * 3600.0
_REMOVED_AT_ONCE: Final = 500
ABANDONED_S: Final = 600.0
"""The age at which an intent becomes an entry. A request that is still running then gets a second entry later."""

log = get_logger("audit")


class Addition(NamedTuple):
    """The transaction parts that append new entries. Only one of several concurrent writers succeeds."""

    unchanged: Compare
    ops: tuple[Op, ...]
    key: str
    lines: bytes


async def prepare(client: Client, events: Sequence[Event]) -> Addition:
    """Prepare the transaction parts that append events after the current head. Raises `ClientError`."""
    found = (await client.get(entries.HEAD)).first
    after = decode_or_none(found, Link) or await _find_last(client)
    lines, last = chain.link(events, after)
    key, joined = _key(last.number), b"\n".join(lines)
    unchanged = mod_revision(entries.HEAD) == (0 if found is None else found.mod_revision)
    return Addition(unchanged, (put(entries.HEAD, msgspec.json.encode(last)), put(key, joined)), key, joined)


async def _find_last(client: Client) -> Link:
    """Find the last entry by scanning, so that a missing head never causes entries to be overwritten."""
    last = (await client.get(entries.ENTRIES, prefix=True, sort_by=SortBy.KEY, order=Order.DESCEND, limit=1)).first
    return BEGINNING if last is None else _link_to(last)


def _link_to(batch: KeyValue) -> Link:
    """Return the link to a batch's last entry, even if that entry is unreadable."""
    number = int(batch.key.decode().removeprefix(entries.ENTRIES))
    return Link(number, chain.digest(batch.value.rpartition(b"\n")[2]))


async def append(client: Client, events: Sequence[Event], intents: Sequence[str] = ()) -> None:
    """Append the events exactly once and delete their intents, retrying for as long as the store is unavailable."""
    sent: Addition | None = None
    problem = ""
    while True:
        try:
            if sent is not None and await _is_there(client, sent):  # the answer may have been lost
                return
            sent = await prepare(client, events)
            if (await client.txn(Txn().when(sent.unchanged).then(*sent.ops, *map(delete, intents)))).succeeded:
                return
            sent = None  # another writer was first
        except PlasmaError as error:
            if str(error) != problem:
                problem = str(error)
                needed = {"needs": f"to read and write {entries.PREFIX}"} if isinstance(error, RequestRefused) else {}
                log.warning("cannot write the audit log to the store; retrying", problem=problem, **needed)
            await asyncio.sleep(_PAUSE_S)


async def adopt_intent(client: Client, now_s: float) -> bool:
    """Turn one abandoned intent into an entry, and return whether that happened. Raises `ClientError`."""
    for stored in await client.get(entries.INTENTS, prefix=True):
        event = decode_or_none(stored, Event)
        if event is not None and now_s - event.at_s >= ABANDONED_S:
            addition = await prepare(client, [event])
            txn = Txn().when(addition.unchanged, mod_revision(stored.key) == stored.mod_revision)
            return (await client.txn(txn.then(*addition.ops, delete(stored.key)))).succeeded
    return False


async def _is_there(client: Client, sent: Addition) -> bool:
    found = (await client.get(sent.key)).first
    return found is not None and found.value == sent.lines


async def read_ends(client: Client) -> tuple[Link, Link]:
    """Return the links to the newest expired entry and to the head. Raises `ClientError`."""
    answer = await client.txn(Txn().then(get(entries.FORGOTTEN), get(entries.HEAD)))
    found = [result.first for result in answer.responses if isinstance(result, RangeResult)]
    forgotten, head = (decode_or_none(kv, Link) or BEGINNING for kv in found)
    return forgotten, head


async def read_after(client: Client, number: int, batches: int) -> list[bytes]:
    """Return the lines after entry ``number`` from up to ``batches`` batches, oldest first. Raises `ClientError`."""
    end = _key(10**12 - 1)
    answer = await client.get(_key(number + 1), range_end=end, sort_by=SortBy.KEY, order=Order.ASCEND, limit=batches)
    if not answer.kvs:
        return []
    lines = [kv.value.split(b"\n") for kv in answer.kvs]
    lines[0] = lines[0][-(_link_to(answer.kvs[0]).number - number) :]  # the batch may have begun before
    return [line for batch in lines for line in batch]


async def read_before(client: Client, number: int, batches: int) -> list[bytes]:
    """Return the lines before entry ``number``, which must start a batch, oldest first. Raises `ClientError`."""
    start, end = entries.ENTRIES, _key(number)
    answer = await client.get(start, range_end=end, sort_by=SortBy.KEY, order=Order.DESCEND, limit=batches)
    return [line for kv in reversed(answer.kvs) for line in kv.value.split(b"\n")]


async def forget(client: Client, now_s: float, keep_s: float) -> bool:
    """Delete entries older than ``keep_s``, and record that in the log. Raises `ClientError`.

    Entries expire a day's worth at a time, to avoid one expiry entry per deleted entry. Returns False if nothing is due
    or another writer was first.
    """
    before_s = now_s - keep_s
    oldest = await _read_oldest(client, 1)
    if not oldest or _time_of(oldest[0]) >= before_s - _DAY_S:
        return False
    last = BEGINNING
    for batch in await _read_oldest(client, _REMOVED_AT_ONCE):
        if _time_of(batch) >= before_s:
            break
        last = _link_to(batch)
    if not last.number:
        return False
    event = Event(
        at_s=now_s,
        service="iam",
        who="",
        what=f"remove the entries up to {last.number} for their age",
        outcome=AuditOutcome.DONE,
        forgotten=last,
    )
    addition = await prepare(client, [event])
    gone = delete(entries.ENTRIES, range_end=_key(last.number) + "\0")
    marked = put(entries.FORGOTTEN, msgspec.json.encode(last))
    return (await client.txn(Txn().when(addition.unchanged).then(*addition.ops, marked, gone))).succeeded


async def _read_oldest(client: Client, batches: int) -> tuple[KeyValue, ...]:
    return (await client.get(entries.ENTRIES, prefix=True, sort_by=SortBy.KEY, order=Order.ASCEND, limit=batches)).kvs


def _time_of(batch: KeyValue) -> float:
    """Return the time of a batch's last entry. An unreadable batch counts as old and expires with the others."""
    try:
        return chain.read(batch.value.rpartition(b"\n")[2]).at_s
    except msgspec.MsgspecError:
        return 0.0


def _key(number: int) -> str:
    return f"{entries.ENTRIES}{number:012}"
