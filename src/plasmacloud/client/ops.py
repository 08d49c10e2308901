"""Operations, comparisons and transactions as immutable values.

The client sends an operation on its own, or several together in a transaction::

    Txn().when(mod_revision("lock") == 0).then(put("lock", "me")).otherwise(get("lock"))

This runs the ``then`` operations if every comparison holds and the ``otherwise`` operations if not, all at one
revision. A transaction is itself an operation and can be nested.
"""

from enum import Enum

import msgspec

from plasmacloud.base.keys import Key, encode, key_range
from plasmacloud.rpc.proto import rpc_pb2


class SortBy(Enum):
    """The field by which a range is sorted before the limit is applied."""

    KEY = "key"
    VERSION = "version"
    CREATE = "create"
    MOD = "mod"
    VALUE = "value"


class Order(Enum):
    """The sort direction of a range."""

    ASCEND = "ascend"
    DESCEND = "descend"


class Put(msgspec.Struct, frozen=True):
    """An operation that sets a key. Build it with `put`."""

    key: bytes
    value: bytes
    lease: int
    prev_kv: bool
    ignore_value: bool
    ignore_lease: bool

    def message(self) -> rpc_pb2.PutRequest:
        """Convert to the protobuf message."""
        return rpc_pb2.PutRequest(
            key=self.key,
            value=self.value,
            lease=self.lease,
            prev_kv=self.prev_kv,
            ignore_value=self.ignore_value,
            ignore_lease=self.ignore_lease,
        )


class Get(msgspec.Struct, frozen=True):
    """An operation that reads keys. Build it with `get`."""

    key: bytes
    range_end: bytes
    limit: int
    revision: int
    sort_by: SortBy | None
    order: Order | None
    serializable: bool
    keys_only: bool
    count_only: bool
    min_mod_revision: int
    max_mod_revision: int
    min_create_revision: int
    max_create_revision: int

    def message(self) -> rpc_pb2.RangeRequest:
        """Convert to the protobuf message."""
        sort_by, order = self.sort_by, self.order
        if sort_by is not None and order is None:
            order = Order.ASCEND
        return rpc_pb2.RangeRequest(
            key=self.key,
            range_end=self.range_end,
            limit=self.limit,
            revision=self.revision,
            sort_order=_ORDERS[order],
            sort_target=_TARGETS[sort_by or SortBy.KEY],
            serializable=self.serializable,
            keys_only=self.keys_only,
            count_only=self.count_only,
            min_mod_revision=self.min_mod_revision,
            max_mod_revision=self.max_mod_revision,
            min_create_revision=self.min_create_revision,
            max_create_revision=self.max_create_revision,
        )


class Delete(msgspec.Struct, frozen=True):
    """An operation that deletes keys. Build it with `delete`."""

    key: bytes
    range_end: bytes
    prev_kv: bool

    def message(self) -> rpc_pb2.DeleteRangeRequest:
        """Convert to the protobuf message."""
        return rpc_pb2.DeleteRangeRequest(key=self.key, range_end=self.range_end, prev_kv=self.prev_kv)


_ORDERS = {
    None: rpc_pb2.RangeRequest.NONE,
    Order.ASCEND: rpc_pb2.RangeRequest.ASCEND,
    Order.DESCEND: rpc_pb2.RangeRequest.DESCEND,
}
_TARGETS = {
    SortBy.KEY: rpc_pb2.RangeRequest.KEY,
    SortBy.VERSION: rpc_pb2.RangeRequest.VERSION,
    SortBy.CREATE: rpc_pb2.RangeRequest.CREATE,
    SortBy.MOD: rpc_pb2.RangeRequest.MOD,
    SortBy.VALUE: rpc_pb2.RangeRequest.VALUE,
}


def put(
    key: Key,
    value: Key = b"",
    *,
    lease: int = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
) -> Put:
    """Build an operation that sets ``key``.

    ``lease`` attaches the key to a lease, and ``prev_kv`` returns the previous key-value pair. ``ignore_value`` and
    ``ignore_lease`` keep the current value or lease; the key must then exist.
    """
    return Put(encode(key), encode(value), lease, prev_kv, ignore_value, ignore_lease)


def get(
    key: Key,
    *,
    range_end: Key | None = None,
    prefix: bool = False,
    from_key: bool = False,
    limit: int = 0,
    revision: int = 0,
    sort_by: SortBy | None = None,
    order: Order | None = None,
    serializable: bool = False,
    keys_only: bool = False,
    count_only: bool = False,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
) -> Get:
    """Build an operation that reads one key, the range [key, range_end), a prefix, or all keys from ``key`` on.

    A ``limit`` of 0 means no limit, and a ``revision`` of 0 means the latest. A ``serializable`` read uses the local
    state of one member and may be stale. Otherwise the read sees every write acknowledged before the call.
    """
    start, end = key_range(key, range_end=range_end, prefix=prefix, from_key=from_key)
    return Get(
        start,
        end,
        limit,
        revision,
        sort_by,
        order,
        serializable,
        keys_only,
        count_only,
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    )


def delete(
    key: Key,
    *,
    range_end: Key | None = None,
    prefix: bool = False,
    from_key: bool = False,
    prev_kv: bool = False,
) -> Delete:
    """Build an operation that deletes one key or a range, specified as for `get`."""
    start, end = key_range(key, range_end=range_end, prefix=prefix, from_key=from_key)
    return Delete(start, end, prev_kv)


class CompareTarget(Enum):
    """The attribute of a key that a `Compare` tests."""

    VALUE = "value"
    VERSION = "version"
    CREATE = "create"
    MOD = "mod"
    LEASE = "lease"


class Relation(Enum):
    """The operator of a `Compare`."""

    EQUAL = "="
    NOT_EQUAL = "!="
    GREATER = ">"
    LESS = "<"


class Compare(msgspec.Struct, frozen=True):
    """A condition of a transaction. With ``range_end`` it must hold for every key of the range."""

    key: bytes
    target: CompareTarget
    relation: Relation
    operand: bytes | int
    range_end: bytes = b""

    def __post_init__(self) -> None:
        expected = bytes if self.target is CompareTarget.VALUE else int
        if not isinstance(self.operand, expected):
            raise TypeError(f"a {self.target.value} comparison needs {expected.__name__}, got {self.operand!r}")

    def __bool__(self) -> bool:
        raise TypeError("a comparison is evaluated by the server: pass it to Txn().when(...)")

    def message(self) -> rpc_pb2.Compare:
        """Convert to the protobuf message."""
        message = rpc_pb2.Compare(key=self.key, result=_RELATIONS[self.relation], target=_COMPARE_TARGETS[self.target])
        if self.range_end:
            message.range_end = self.range_end
        setattr(message, _OPERAND_FIELDS[self.target], self.operand)
        return message


_RELATIONS = {
    Relation.EQUAL: rpc_pb2.Compare.EQUAL,
    Relation.NOT_EQUAL: rpc_pb2.Compare.NOT_EQUAL,
    Relation.GREATER: rpc_pb2.Compare.GREATER,
    Relation.LESS: rpc_pb2.Compare.LESS,
}
_COMPARE_TARGETS = {
    CompareTarget.VALUE: rpc_pb2.Compare.VALUE,
    CompareTarget.VERSION: rpc_pb2.Compare.VERSION,
    CompareTarget.CREATE: rpc_pb2.Compare.CREATE,
    CompareTarget.MOD: rpc_pb2.Compare.MOD,
    CompareTarget.LEASE: rpc_pb2.Compare.LEASE,
}
_OPERAND_FIELDS = {
    CompareTarget.VALUE: "value",
    CompareTarget.VERSION: "version",
    CompareTarget.CREATE: "create_revision",
    CompareTarget.MOD: "mod_revision",
    CompareTarget.LEASE: "lease",
}


class Subject:
    """The left-hand side of a comparison. Applying ``==``, ``!=``, ``<`` or ``>`` to it builds a `Compare`."""

    def __init__(self, target: CompareTarget, key: bytes, range_end: bytes) -> None:
        self._target = target
        self._key = key
        self._range_end = range_end

    def compare(self, relation: Relation, operand: Key | int) -> Compare:
        """Build a comparison from an explicit `Relation`."""
        plain = encode(operand) if isinstance(operand, bytes | str) else operand
        return Compare(self._key, self._target, relation, plain, self._range_end)

    def __eq__(self, operand: Key | int) -> Compare:  # type: ignore[override]
        return self.compare(Relation.EQUAL, operand)

    def __ne__(self, operand: Key | int) -> Compare:  # type: ignore[override]
        return self.compare(Relation.NOT_EQUAL, operand)

    def __gt__(self, operand: Key | int) -> Compare:
        return self.compare(Relation.GREATER, operand)

    def __lt__(self, operand: Key | int) -> Compare:
        return self.compare(Relation.LESS, operand)

    __hash__ = None  # type: ignore[assignment]


def subject(target: CompareTarget, key: Key, *, range_end: Key | None = None, prefix: bool = False) -> Subject:
    """Build the left-hand side of a comparison from an explicit `CompareTarget`."""
    start, end = key_range(key, range_end=range_end, prefix=prefix)
    return Subject(target, start, end)


def value(key: Key, *, range_end: Key | None = None, prefix: bool = False) -> Subject:
    """Select a key's value for comparison."""
    return subject(CompareTarget.VALUE, key, range_end=range_end, prefix=prefix)


def version(key: Key, *, range_end: Key | None = None, prefix: bool = False) -> Subject:
    """Select a key's version for comparison: the number of puts since its creation, or 0 if it does not exist."""
    return subject(CompareTarget.VERSION, key, range_end=range_end, prefix=prefix)


def create_revision(key: Key, *, range_end: Key | None = None, prefix: bool = False) -> Subject:
    """Select the revision that created a key for comparison. It is 0 if the key does not exist."""
    return subject(CompareTarget.CREATE, key, range_end=range_end, prefix=prefix)


def mod_revision(key: Key, *, range_end: Key | None = None, prefix: bool = False) -> Subject:
    """Select the revision of a key's last put for comparison. It is 0 if the key does not exist."""
    return subject(CompareTarget.MOD, key, range_end=range_end, prefix=prefix)


def lease(key: Key, *, range_end: Key | None = None, prefix: bool = False) -> Subject:
    """Select a key's lease ID for comparison. It is 0 if the key has no lease."""
    return subject(CompareTarget.LEASE, key, range_end=range_end, prefix=prefix)


def exists(key: Key) -> Compare:
    """Build a comparison that holds if the key exists."""
    return create_revision(key) != 0


def missing(key: Key) -> Compare:
    """Build a comparison that holds if the key does not exist."""
    return create_revision(key) == 0


class Txn(msgspec.Struct, frozen=True):
    """An atomic transaction that runs ``success`` if all ``compares`` hold, and ``failure`` otherwise.

    The builder methods return a new transaction.
    """

    compares: tuple[Compare, ...] = ()
    success: tuple["Op", ...] = ()
    failure: tuple["Op", ...] = ()

    def when(self, *compares: Compare) -> "Txn":
        """Add conditions."""
        return Txn(self.compares + compares, self.success, self.failure)

    def then(self, *ops: "Op") -> "Txn":
        """Add operations to run if all conditions hold."""
        return Txn(self.compares, self.success + ops, self.failure)

    def otherwise(self, *ops: "Op") -> "Txn":
        """Add operations to run if any condition fails."""
        return Txn(self.compares, self.success, self.failure + ops)

    @property
    def read_only(self) -> bool:
        """Whether no branch can change anything; such a transaction may be repeated safely."""
        return all(op.read_only if isinstance(op, Txn) else isinstance(op, Get) for op in self.success + self.failure)

    @property
    def serializable(self) -> bool:
        """Whether the transaction contains only serializable reads, which need no quorum."""
        return all((op.serializable if isinstance(op, Get | Txn) else False) for op in self.success + self.failure)

    def message(self) -> rpc_pb2.TxnRequest:
        """Convert to the protobuf message."""
        message = rpc_pb2.TxnRequest(compare=[compare.message() for compare in self.compares])
        for branch, ops in ((message.success, self.success), (message.failure, self.failure)):
            for op in ops:
                _fill(branch.add(), op)
        return message


Op = Put | Get | Delete | Txn
_PLAIN_GET = msgspec.structs.astuple(get("key"))[1:]


def _fill(request: rpc_pb2.RequestOp, op: Op) -> None:
    """Write ``op`` into ``request``. Plain puts and gets are written in place to avoid copying a message."""
    match op:
        case Put() if not (op.lease or op.prev_kv or op.ignore_value or op.ignore_lease):
            plain = request.request_put
            plain.key, plain.value = op.key, op.value
        case Get() if msgspec.structs.astuple(op)[1:] == _PLAIN_GET:
            request.request_range.key = op.key
        case Put():
            request.request_put.CopyFrom(op.message())
        case Get():
            request.request_range.CopyFrom(op.message())
        case Delete():
            request.request_delete_range.CopyFrom(op.message())
        case Txn():
            request.request_txn.CopyFrom(op.message())
        case _:
            raise TypeError(f"{op!r} is not a Put, Get, Delete or Txn operation")
