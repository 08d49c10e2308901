"""May this user do that? For each kind of request, with all that it touches. Raises `RpcRefusal` where he may not.

As etcd 3.5 does since its last patches: the operations of a transaction are asked about as the same requests outside of
one, in both branches and in nested transactions, and so is what its comparisons look at.

A lease ends with all of its keys. So whoever attaches a key to a lease, revokes or renews it must be allowed to write
every key that it has.
"""

from collections.abc import Collection, Iterable

from plasmacloud.chainfire.auth.errors import PERMISSION_DENIED
from plasmacloud.chainfire.auth.user_store import Identity, UserStore
from plasmacloud.chainfire.mvcc.lease_table import Lease, LeaseTable
from plasmacloud.rpc.proto.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest


def check_put(users: UserStore, leases: LeaseTable, who: Identity, request: PutRequest) -> None:
    """The key, the other keys of its lease, and the previous value if the answer has it."""
    users.check_write(who, request.key)
    if request.lease:
        check_lease(users, who, leases.get(request.lease), (request.key,))
    if request.prev_kv:
        users.check_read(who, request.key, b"")


def check_delete(users: UserStore, who: Identity, request: DeleteRangeRequest) -> None:
    """The range, and the previous values if the answer has them."""
    users.check_write(who, request.key, request.range_end)
    if request.prev_kv:
        users.check_read(who, request.key, request.range_end)


def check_txn(users: UserStore, leases: LeaseTable, who: Identity, request: TxnRequest) -> None:
    """All that the transaction could look at or change."""
    for comparison in request.compare:
        users.check_read(who, comparison.key, comparison.range_end)
    for branch in (request.success, request.failure):
        _check_operations(users, leases, who, branch)


def _check_operations(users: UserStore, leases: LeaseTable, who: Identity, operations: Iterable[RequestOp]) -> None:
    for operation in operations:
        kind = operation.WhichOneof("request")
        if kind == "request_range":
            users.check_read(who, operation.request_range.key, operation.request_range.range_end)
        elif kind == "request_put":
            check_put(users, leases, who, operation.request_put)
        elif kind == "request_delete_range":
            check_delete(users, who, operation.request_delete_range)
        elif kind == "request_txn":
            check_txn(users, leases, who, operation.request_txn)


def check_lease(users: UserStore, who: Identity, lease: Lease | None, attaching: Collection[bytes] = ()) -> None:
    """He has to be allowed to write every key of a lease. ``attaching``: keys that he is, and may put under it now."""
    if lease is not None and users.enabled:
        rights = users.rights(who.name)
        if (rights is None or not rights.is_root) and lease.keys:
            writable = users.current_rights(who).write
            if not users.lease_checks.covers(writable, lease, attaching):
                raise PERMISSION_DENIED()


def check_lease_keys(users: UserStore, who: Identity, lease: Lease) -> None:
    """He wants to know which keys a lease has: he has to be allowed to read them."""
    if users.enabled and lease.keys:
        rights = users.rights(who.name)
        if (rights is None or not rights.is_root) and not all(map(users.current_rights(who).read.has, lease.keys)):
            raise PERMISSION_DENIED()
