"""Range results as parallel lists, which avoids creating one object per key. See ``rpc/proto/columns.proto``."""

from collections.abc import Iterable
from typing import NamedTuple

from plasmacloud.rpc.proto import columns_pb2, kv_pb2, rpc_pb2


class Columns(NamedTuple):
    """The keys found, with their values and modification revisions, as parallel lists.

    The data is as of ``revision`` unless the request named another. ``more`` is True if a limit truncated the result.
    """

    revision: int
    keys: list[bytes]
    values: list[bytes]
    mod_revisions: list[int]
    more: bool = False


def range_columns(body: bytes) -> Columns:
    """Decode a serialized RangeResponse."""
    answer = columns_pb2.RangeColumns.FromString(body)
    values = answer.kvs.values[:]
    if len(values) < len(answer.kvs.keys):
        values = _values(rpc_pb2.RangeResponse.FromString(body).kvs)
    return Columns(answer.header.revision, answer.kvs.keys[:], values, answer.kvs.mod_revisions[:], answer.more)


def reading_txn(keys: Iterable[bytes]) -> bytes:
    """Return a serialized TxnRequest that reads each key."""
    request = rpc_pb2.TxnRequest()
    add = request.success.add
    for key in keys:
        add().request_range.key = key
    return request.SerializeToString()


def txn_columns(body: bytes) -> Columns:
    """Decode the serialized TxnResponse to a `reading_txn` request."""
    return _of_txn(columns_pb2.TxnColumns.FromString(body), body)


def guarded_columns(body: bytes) -> Columns | None:
    """Decode a TxnResponse that holds one range on success. Return None if the comparisons failed."""
    answer = columns_pb2.TxnColumns.FromString(body)
    return _of_txn(answer, body) if answer.HasField("responses") else None


def _of_txn(answer: columns_pb2.TxnColumns, body: bytes) -> Columns:
    kvs = answer.responses.range.kvs
    values = kvs.values[:]
    if len(values) < len(kvs.keys):
        responses = rpc_pb2.TxnResponse.FromString(body).responses
        values = _values(kv for each in responses for kv in each.response_range.kvs)
    return Columns(answer.header.revision, kvs.keys[:], values, kvs.mod_revisions[:], answer.responses.range.more)


def _values(kvs: Iterable[kv_pb2.KeyValue]) -> list[bytes]:
    return [kv.value for kv in kvs]
