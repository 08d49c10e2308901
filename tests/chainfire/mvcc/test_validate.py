"""Request validation before a proposal. The differential tests compare the error texts with etcd's."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.chainfire.mvcc import errors
from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.chainfire.services import validate
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.proto.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from plasmacloud.rpc.status import StatusCode

Ops = list[RequestOp]


def put(key: bytes) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key))


def delete(key: bytes, end: bytes = b"") -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=end))


def read(key: bytes, *, serializable: bool = False) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, serializable=serializable))


def nest(then: Ops, otherwise: Ops | None = None) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(success=then, failure=otherwise or []))


def refusal_of(ops: Ops) -> RpcRefusal | None:
    try:
        validate.validate_txn(TxnRequest(failure=ops).SerializeToString())
    except RpcRefusal as refusal:
        return refusal
    return None


@pytest.mark.parametrize(
    "ops",
    [
        [put(b"a"), put(b"a")],
        [put(b"a"), delete(b"a")],
        [delete(b"a", b"c"), put(b"b")],
        [nest([put(b"a")]), put(b"a")],
        [nest([], [put(b"a")]), nest([put(b"a")])],
        [nest([delete(b"a", b"c")]), put(b"b")],
        [delete(b"a"), nest([nest([put(b"a")])])],
        [nest([delete(b"a")]), nest([put(b"a")])],
    ],
)
def test_a_transaction_that_writes_a_key_twice_is_refused(ops: Ops) -> None:
    assert refusal_of(ops) == errors.DUPLICATE_KEY()


@pytest.mark.parametrize(
    "ops",
    [
        [put(b"a"), put(b"b"), delete(b"c"), delete(b"c")],
        [nest([put(b"a")], [put(b"a")])],
        [delete(b"a", b"c"), put(b"c")],
        [delete(b"c", b"a"), put(b"b")],
        [delete(b"a", b"\0"), put(b"b")],  # etcd does not see this overlap
        [nest([put(b"a")]), nest([delete(b"a")])],  # nor this one
        [],
    ],
)
def test_operations_that_etcd_does_not_treat_as_overlapping_are_accepted(ops: Ops) -> None:
    assert refusal_of(ops) is None


@pytest.mark.parametrize(
    ("ops", "refusal"),
    [
        ([RequestOp()], errors.KEY_NOT_FOUND()),
        ([read(b"")], errors.EMPTY_KEY()),
        ([put(b"")], errors.EMPTY_KEY()),
        ([nest([delete(b"")])], errors.EMPTY_KEY()),
        ([read(b"a")] * 129, errors.TOO_MANY_OPS()),
        ([nest([read(b"a")] * 126), read(b"a")], None),
        ([nest([read(b"a")] * 127), read(b"a")], errors.TOO_MANY_OPS()),
    ],
)
def test_each_operation_of_a_transaction_is_validated(ops: Ops, refusal: RpcRefusal | None) -> None:
    assert refusal_of(ops) == refusal


@pytest.mark.parametrize(
    ("request_", "refusal"),
    [
        (PutRequest(), errors.EMPTY_KEY()),
        (PutRequest(key=b"a", value=b"b", ignore_value=True), errors.VALUE_PROVIDED()),
        (PutRequest(key=b"a", lease=1, ignore_lease=True), errors.LEASE_PROVIDED()),
        (PutRequest(key=b"a", value=bytes(validate.MAX_REQUEST_BYTES)), errors.REQUEST_TOO_LARGE()),
        (PutRequest(key=b"a", value=bytes(validate.MAX_REQUEST_BYTES - 100)), None),
    ],
)
def test_valid_puts_pass_and_invalid_puts_are_refused(request_: PutRequest, refusal: RpcRefusal | None) -> None:
    body = request_.SerializeToString()
    if refusal is None:
        assert validate.validate_write(CommandKind.PUT, body) == request_
        validate.check_write(CommandKind.PUT, body)
        return
    with pytest.raises(RpcRefusal) as caught:
        validate.check_write(CommandKind.PUT, body)
    assert caught.value == refusal


@pytest.mark.parametrize(("order", "target"), [(3, 0), (-1, 0), (1, 5), (0, -1)])
def test_unknown_sort_options_are_refused(order: int, target: int) -> None:
    body = RangeRequest(key=b"a", sort_order=order, sort_target=target).SerializeToString()  # type: ignore[arg-type]
    with pytest.raises(RpcRefusal) as caught:
        validate.validate_range(body)
    assert caught.value == errors.INVALID_SORT_OPTION()


def test_only_plain_reads_bypass_the_log() -> None:
    assert validate.is_read_only(TxnRequest())
    assert validate.is_read_only(TxnRequest(success=[read(b"a")], failure=[read(b"b")]))
    assert not validate.is_read_only(TxnRequest(success=[read(b"a")], failure=[put(b"b")]))
    assert not validate.is_read_only(TxnRequest(success=[nest([read(b"a")])]))
    assert validate.is_serializable(TxnRequest(success=[read(b"a", serializable=True)]))
    assert not validate.is_serializable(TxnRequest(success=[read(b"a", serializable=True), read(b"b")]))


@pytest.mark.parametrize(
    "parse",
    [
        validate.validate_range,
        validate.validate_put,
        validate.validate_delete_range,
        validate.validate_txn,
        validate.validate_compaction,
    ],
)
@given(body=st.binary(max_size=60))
def test_arbitrary_bytes_are_parsed_or_refused(parse: Callable[[bytes], object], body: bytes) -> None:
    codes = {StatusCode.OK}
    try:
        parse(body)
    except RpcRefusal as refusal:
        codes.add(refusal.code)
    assert codes <= {StatusCode.OK, StatusCode.INTERNAL, StatusCode.INVALID_ARGUMENT}
