"""The command with which the leader expires a lease.

It names the term in which the leader decided, and is executed only in an entry of that term. A command can outlive its
leader and be resent to the next one, which has given every lease its full TTL again and may have acknowledged renewals
since. The old leader's decision is then void. It also does not apply to a lease that has since been granted under the
same ID.
"""

import struct

from plasmacloud.chainfire.mvcc.errors import RefusalKind, not_a_message
from plasmacloud.chainfire.mvcc.lease_table import Lease, LeaseTable
from plasmacloud.rpc.status import StatusCode

_EXPIRY = struct.Struct("<QqQ")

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
