"""Permission checks for each kind of request. They raise `RpcRefusal` if the user lacks a permission.

As in recent patch releases of etcd 3.5, the operations of a transaction are checked like standalone requests, in both
branches and in nested transactions. The keys of its comparisons are checked too.

Ending a lease deletes its keys, so attaching a key to a lease, revoking it or renewing it requires write permission on
all of them.
"""

from collections.abc import Collection, Iterable

from plasmacloud.chainfire.auth.errors import PERMISSION_DENIED
from plasmacloud.chainfire.auth.user_store import Identity, UserStore
from plasmacloud.chainfire.mvcc.lease_table import Lease, LeaseTable
from plasmacloud.rpc.proto.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest


def check_put(users: UserStore, leases: LeaseTable, who: Identity, request: PutRequest) -> None:
    """Require write access to the key and the other keys of its lease, and read access for ``prev_kv``."""
    users.check_write(who, request.key)
    if request.lease:
        check_lease(users, who, leases.get(request.lease), (request.key,))
    if request.prev_kv:
        users.check_read(who, request.key, b"")


def check_delete(users: UserStore, who: Identity, request: DeleteRangeRequest) -> None:
    """Require write access to the range, and read access for ``prev_kv``."""
    users.check_write(who, request.key, request.range_end)
    if request.prev_kv:
        users.check_read(who, request.key, request.range_end)


def check_txn(users: UserStore, leases: LeaseTable, who: Identity, request: TxnRequest) -> None:
    """Require access to everything that the transaction could read or write."""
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
    """Require write access to every key of a lease. ``attaching`` are writable keys about to be attached."""
    if lease is not None and users.enabled:
        rights = users.rights(who.name)
        if (rights is None or not rights.is_root) and lease.keys:
            writable = users.current_rights(who).write
            if not users.lease_checks.covers(writable, lease, attaching):
                raise PERMISSION_DENIED()


def check_lease_keys(users: UserStore, who: Identity, lease: Lease) -> None:
    """Require read access to every key of a lease before its keys are listed."""
    if users.enabled and lease.keys:
        rights = users.rights(who.name)
        if (rights is None or not rights.is_root) and not all(map(users.current_rights(who).read.has, lease.keys)):
            raise PERMISSION_DENIED()
