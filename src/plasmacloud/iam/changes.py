"""Transactional execution of IAM changes.

Each change is planned against all public records, and is written, together with its audit entry, only if none of them
has changed in the meantime. Global invariants therefore hold under concurrent changes: in particular, there is always
an administrator who can log in.
"""

import asyncio
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import msgspec

from plasmacloud.client import Client, Op, Order, OutcomeUnknown, SortBy, Txn, delete, mod_revision, put, still_unknown
from plasmacloud.common.audit.entries import AuditOutcome, Event
from plasmacloud.common.audit.requests import mark_recorded, with_origin
from plasmacloud.common.audit.store import prepare
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.iam.plans import IamError, Plan
from plasmacloud.identity import records
from plasmacloud.identity.directory import Directory, read_directory
from plasmacloud.identity.records import Change

_ATTEMPTS: Final = 20
_PAUSE_S: Final = 0.005
"""The step by which the maximum random backoff grows after each conflict."""
_MOST_RECORDS: Final = 120
"""The maximum number of records per change, because etcd allows 128 operations in a transaction."""


async def read_now(client: Client) -> Directory:
    """Read the current records from the store, bypassing any mirror. Raises `ClientError`."""
    return read_directory(await _read(client))


async def change(
    client: Client,
    by: str,
    what: str,
    plan: Callable[[Directory], Plan],
    also: Callable[[], Awaitable[Txn]] | None = None,
) -> Plan:
    """Apply a plan and return what was written. ``by`` and ``what`` are logged. Raises `IamError`, `ClientError`.

    ``also`` returns further conditions and writes for each attempt.
    """
    for attempt in range(_ATTEMPTS):
        answer = await client.get(records.PUBLIC, prefix=True)
        found = {kv.key.decode(): kv.value for kv in answer.kvs}
        revisions = {kv.key.decode(): kv.mod_revision for kv in answer.kvs}
        planned = plan(read_directory(found))
        check_administrators(found, planned)
        if _surplus_revocations(planned):
            await change(client, by, f"{what}: revoke API tokens", lambda now: _surplus_revocations(plan(now)))
            continue
        if len(planned) > _MOST_RECORDS:
            raise IamError(
                f"{what}: that would change {len(planned)} records at once", hint="split it into smaller changes"
            )
        last = found.get(records.CHANGES)
        number = msgspec.json.decode(last, type=Change).number + 1 if last else 1
        note = Change(id=secrets.token_hex(8), number=number, by=by, what=what, at_s=time.time())
        noted = msgspec.json.encode(note)
        txn = (await also() if also else Txn()).when(mod_revision(records.CHANGES) == revisions.get(records.CHANGES, 0))
        txn = txn.then(
            put(records.CHANGES, noted), put(f"{records.LOG}{number:012}", noted), *await _ops(client, planned, found)
        )
        event = Event(at_s=note.at_s, service="iam", who=by, what=what, outcome=AuditOutcome.DONE)
        entry = await prepare(client, [with_origin(event)])
        if await write_once(client, txn.when(entry.unchanged).then(*entry.ops), note):
            mark_recorded()
            return planned
        await asyncio.sleep(random.uniform(0, _PAUSE_S * (attempt + 1)))
    raise IamError("the change conflicted with too many concurrent IAM changes", hint="try again")


def _surplus_revocations(plan: Plan) -> Plan:
    """Return the API tokens to revoke first if they make a plan too large for one transaction.

    Otherwise, creating many tokens would make a user or a token impossible to remove. They are taken from the plan's
    end, so that an interruption leaves no derived token without its parent.
    """
    tokens = [key for key, record in plan.items() if record is None and key.startswith(records.API_TOKENS)]
    return dict.fromkeys(tokens[-_MOST_RECORDS:]) if len(plan) - len(tokens) <= _MOST_RECORDS < len(plan) else {}


def check_administrators(found: Mapping[str, bytes], plan: Plan) -> None:
    """Raise `IamError` if the plan would remove the last administrator who can log in."""
    if not plan.keys() & found.keys():
        return  # adding records cannot remove an administrator
    after = {key: value for key, value in found.items() if key not in plan}
    after |= {key: msgspec.json.encode(record) for key, record in plan.items() if record is not None}
    if read_directory(found).administrators() and not read_directory(after).administrators():
        raise IamError(
            "this change would leave no global administrator who can log in",
            hint="make another administrator first: plasma iam bind NAME admin '*'",
        )


async def read_log(client: Client, most: int) -> list[Change]:
    """Return the latest changes, newest first. Raises `ClientError`."""
    answer = await client.get(records.LOG, prefix=True, sort_by=SortBy.KEY, order=Order.DESCEND, limit=most)
    return [msgspec.json.decode(kv.value, type=Change) for kv in answer.kvs]


async def _read(client: Client) -> dict[str, bytes]:
    return {kv.key.decode(): kv.value for kv in (await client.get(records.PUBLIC, prefix=True)).kvs}


async def _ops(client: Client, plan: Plan, public: Mapping[str, bytes]) -> list[Op]:
    private = [key for key, record in plan.items() if record is not None and not key.startswith(records.PUBLIC)]
    stored = {**public}
    for key in private:
        stored |= {kv.key.decode(): kv.value for kv in await client.get(key)}
    return [
        delete(key) if record is None else put(key, rewrite(stored.get(key), record)) for key, record in plan.items()
    ]


async def write_once(client: Client, txn: Txn, note: Change) -> bool:
    """Execute a change's transaction at most once, and return False if another writer was first.

    ``txn`` must log ``note`` under a number that only one writer can take. Raises `ClientError`, which states whether
    the outcome is known.
    """
    try:
        return (await client.txn(txn)).succeeded
    except OutcomeUnknown as unknown:
        with still_unknown(unknown):  # retry: at most one attempt can succeed, and none after this reply
            if (await client.txn(txn)).succeeded:
                return True
            logged = (await client.get(f"{records.LOG}{note.number:012}")).kvs
        return bool(logged) and msgspec.json.decode(logged[0].value, type=Change).id == note.id
