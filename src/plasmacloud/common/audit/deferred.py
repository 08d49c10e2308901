"""Audit entries for what the store does by itself when a lease expires.

No process witnesses such an event. Its entry is therefore stored in advance, in the transaction that uses the lease,
and an identity server appends it once the lease has expired.
"""

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, LeaseNotFound, Op, Txn, delete, mod_revision, put
from plasmacloud.common.audit.entries import DEFERRED, HEAD, Event
from plasmacloud.common.audit.store import prepare
from plasmacloud.control.cluster_level import allows
from plasmacloud.control.permissions import unless_denied


async def is_possible(client: Client) -> bool:
    """Return whether there is an audit log that this store user and every server can keep. Raises `ClientError`."""
    has_log = False
    with unless_denied():
        has_log = bool((await client.get(HEAD, count_only=True)).count)
    return has_log and await allows(client, "deferred-audit-entries")


def defer(lease: int, subject: str, event: Event) -> Op:
    """Return the write that logs an event when the lease has expired. ``subject`` tells its events apart."""
    return put(_key(lease, subject), msgspec.json.encode(event))


def cancel(lease: int, subject: str) -> Op:
    """Return the write that withdraws a deferred event."""
    return delete(_key(lease, subject))


async def log_expired(client: Client) -> None:
    """Append each deferred event whose lease has expired, exactly once. Raises `ClientError`."""
    for stored in await client.get(DEFERRED, prefix=True):
        lease = int(stored.key.decode().removeprefix(DEFERRED).partition("/")[0])
        if (event := decode_or_none(stored, Event)) is not None and await _has_expired(client, lease):
            addition = await prepare(client, [event])
            txn = Txn().when(addition.unchanged, mod_revision(stored.key) == stored.mod_revision)
            await client.txn(txn.then(*addition.ops, delete(stored.key)))  # After a conflict, the next round does it.


async def _has_expired(client: Client, lease: int) -> bool:
    try:
        await client.lease_time_to_live(lease)
    except LeaseNotFound:
        return True
    return False


def _key(lease: int, subject: str) -> str:
    return f"{DEFERRED}{lease}/{subject}"
