"""The commands with which the leader expires a lease, or marks it as idle.

Each names the term in which the leader decided, and is executed only in an entry of that term. A command can outlive
its leader and be resent to the next one, which has given every lease its full TTL again and may have acknowledged
renewals since. The old leader's decision is then void. It also does not apply to a lease that has since been granted
under the same ID.

Idle marks (`leases.idle_leases`) share the command kind with expiries, and differ from them in length. They do not
change the replicated state, so they need no cluster version of their own.
"""

import struct
from collections.abc import Iterable

from plasmacloud.chainfire.mvcc.errors import RefusalKind, not_a_message
from plasmacloud.chainfire.mvcc.lease_table import Lease, LeaseTable
from plasmacloud.rpc.status import StatusCode

_EXPIRY = struct.Struct("<QqQ")
_TERM = struct.Struct("<Q")
_MARK = struct.Struct("<qQQ")

IdleMark = tuple[int, int, int]
"""A lease's ID, the index of its grant, and the milliseconds since its last renewal. 0 ms withdraws the mark."""

STALE_EXPIRY = RefusalKind(
    StatusCode.FAILED_PRECONDITION, "chainfire: not executed: the lease expiry is from an earlier term"
)


def encode_expiry(term: int, lease: Lease) -> bytes:
    return _EXPIRY.pack(term, lease.id, lease.granted_at)


def expired_lease(leases: LeaseTable, body: bytes, term: int) -> Lease | None:
    """Return the lease that a command in an entry of ``term`` expires, or None if it no longer exists.

    Raises `RpcRefusal` if the command is malformed or from another term.
    """
    if len(body) != _EXPIRY.size:
        raise not_a_message("lease expiry")
    judged_in, lease_id, granted_at = _EXPIRY.unpack(body)
    if judged_in != term:
        raise STALE_EXPIRY()
    lease = leases.get(lease_id)
    return lease if lease is not None and lease.granted_at == granted_at else None


def encode_idle_marks(term: int, marks: Iterable[IdleMark]) -> bytes:
    return _TERM.pack(term) + b"".join([_MARK.pack(*mark) for mark in marks])


def holds_idle_marks(body: bytes) -> bool:
    """Return whether the body of a LEASE_EXPIRE command holds idle marks instead of an expiry."""
    return len(body) % _MARK.size == _TERM.size


def decode_idle_marks(body: bytes, term: int) -> list[IdleMark]:
    """Return the marks of a command in an entry of ``term``. Raises `RpcRefusal` if it is from another term."""
    if _TERM.unpack_from(body) != (term,):
        raise STALE_EXPIRY()
    return list(_MARK.iter_unpack(body[_TERM.size :]))
