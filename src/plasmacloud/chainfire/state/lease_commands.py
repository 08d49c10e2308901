"""The command with which a leader ends a lease whose time is up.

It names the term in which the leader judged, and is executed only in an entry of that term. A command can outlive its
leader: it is sent again to the next one, which has given every lease its full time anew, and may have confirmed
renewals since. What the old leader knew of the lease's time counts no more then. Nor does it count for a lease that was
granted under the same id meanwhile.
"""

import struct

from plasmacloud.chainfire.mvcc.errors import RefusalKind, not_a_message
from plasmacloud.chainfire.mvcc.lease_table import Lease, LeaseTable
from plasmacloud.rpc.status import StatusCode

_EXPIRY = struct.Struct("<QqQ")

JUDGED_BEFORE = RefusalKind(StatusCode.FAILED_PRECONDITION, "chainfire: not executed: judged by an earlier leader")


def encode_expiry(term: int, lease: Lease) -> bytes:
    """The body of a LEASE_EXPIRE command."""
    return _EXPIRY.pack(term, lease.id, lease.granted_at)


def expired_lease(leases: LeaseTable, body: bytes, term: int) -> Lease | None:
    """The lease that ends by a command in an entry of ``term``; None: it is gone. Raises `RpcRefusal`."""
    if len(body) != _EXPIRY.size:
        raise not_a_message("lease expiry")
    judged_in, lease_id, granted_at = _EXPIRY.unpack(body)
    if judged_in != term:
        raise JUDGED_BEFORE()
    lease = leases.get(lease_id)
    return lease if lease is not None and lease.granted_at == granted_at else None
