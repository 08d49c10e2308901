"""The fast path for common transactions gives the same results as the general path."""

from typing import Any
from unittest import mock

import pytest
from dict_store import new_machine
from hypothesis import example, given
from hypothesis import strategies as st

from plasmacloud.chainfire.mvcc.plain_txn import plain_txn
from plasmacloud.chainfire.services.validate import validate_txn
from plasmacloud.chainfire.state import state_machine
from plasmacloud.chainfire.state.commands import encode_batch
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.proto.rpc_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse

OPERANDS = {Compare.VERSION: "version", Compare.CREATE: "create_revision", Compare.MOD: "mod_revision"}


def compare_and_put(
    key: bytes, target: int, result: int, operand: int, value: bytes, *, read: bool = False, put: bytes = b""
) -> TxnRequest:
    comparison = Compare(key=key, target=target, result=result, **{OPERANDS[target]: operand})
    return TxnRequest(
        compare=[comparison],
        success=[RequestOp(request_put=PutRequest(key=put or key, value=value))],
        failure=[RequestOp(request_range=RangeRequest(key=key))] if read else [],
    )


keys = st.sampled_from([b"a", b"b", b"lock/" + bytes(90)])
simple_requests = st.builds(
    compare_and_put,
    keys,
    st.sampled_from([*OPERANDS]),
    st.integers(0, 3),
    st.integers(0, 6) | st.integers(0, 2**63 - 1),
    st.binary(min_size=1, max_size=4) | st.just(bytes(3000)) | st.just(bytes(20_000)),
    read=st.booleans(),
    put=keys,
)
operations = st.lists(
    keys.map(lambda key: RequestOp(request_range=RangeRequest(key=key)))
    | st.builds(
        lambda key, size: RequestOp(request_put=PutRequest(key=key, value=bytes(size))), keys, st.integers(0, 200)
    ),
    max_size=3,
)
requests = simple_requests | st.builds(
    lambda simple, success, failure: TxnRequest(compare=simple.compare, success=success, failure=failure),
    simple_requests,
    operations,
    operations,
)


@given(st.lists(requests, max_size=8))
def test_fast_and_general_paths_give_the_same_state_and_replies(history: list[TxnRequest]) -> None:
    short, long, follower = new_machine(), new_machine(), new_machine()
    for index, request in enumerate(history, 1):
        batch = encode_batch(1, 1, index, [(int(CommandKind.TXN), request.SerializeToString())])
        here = short.apply(index, 1, batch, local_origin=(1, 1))
        follower.apply(index, 1, batch)
        with mock.patch.object(state_machine, "plain_txn", return_value=None):
            there = long.apply(index, 1, batch, local_origin=(1, 1))
        assert [(seq, result.body, result.error) for seq, result in here] == [
            (seq, result.body, result.error) for seq, result in there
        ]
        TxnResponse.FromString(here[0][1].body)
    assert short.state_hash() == long.state_hash() == follower.state_hash()
    assert short.store.change_crc == long.store.change_crc


@pytest.mark.parametrize("read", [False, True])
def test_a_typical_compare_and_put_takes_the_fast_path(read: bool) -> None:
    request = compare_and_put(b"leader", Compare.MOD, Compare.EQUAL, 70_000, b"me", read=read)
    found = plain_txn(request.SerializeToString())
    put = PutRequest(key=b"leader", value=b"me").SerializeToString()
    assert found == (b"leader", Compare.MOD, Compare.EQUAL, 70_000, [(put, 8)], [(b"leader", 0)] * read)
    first = compare_and_put(b"leader", Compare.CREATE, Compare.EQUAL, 0, b"me", read=read)
    assert plain_txn(first.SerializeToString()) is not None


def near_misses() -> list[TxnRequest]:
    """Return transactions that narrowly fail to qualify for the fast path."""

    def changed(**fields: Any) -> TxnRequest:
        request = compare_and_put(b"k", Compare.MOD, Compare.EQUAL, 1, b"v")
        for field, value in fields.items():
            getattr(request, field).extend(value)
        return request

    put = RequestOp(request_put=PutRequest(key=b"k2", value=b"v"))
    with_lease = compare_and_put(b"k", Compare.MOD, Compare.EQUAL, 1, b"v")
    with_lease.success[0].request_put.lease = 7
    of_a_range = compare_and_put(b"k", Compare.MOD, Compare.EQUAL, 1, b"v")
    of_a_range.compare[0].range_end = b"l"
    of_the_past = compare_and_put(b"k", Compare.MOD, Compare.EQUAL, 1, b"v", read=True)
    of_the_past.failure[0].request_range.revision = 1
    by_value = TxnRequest(
        compare=[Compare(key=b"k", target=Compare.VALUE, value=b"v")], success=[put]
    )  # the value is not in the index
    return [
        changed(success=[put]),
        changed(failure=[put, put]),
        TxnRequest(compare=of_the_past.compare, success=[RequestOp(request_range=RangeRequest(key=b"only read"))]),
        changed(compare=[Compare(key=b"k", target=Compare.MOD, mod_revision=1)]),
        compare_and_put(b"k", Compare.MOD, Compare.EQUAL, 1, b""),
        compare_and_put(b"", Compare.MOD, Compare.EQUAL, 1, b"v", put=b"k"),
        compare_and_put(b"k", Compare.MOD, Compare.EQUAL, -1, b"v"),
        compare_and_put(b"k" * 200, Compare.MOD, Compare.EQUAL, 1, b"v", put=b"k"),
        *(with_lease, of_a_range, of_the_past, by_value),
    ]


@pytest.mark.parametrize("request_", near_misses())
def test_other_transactions_take_the_general_path(request_: TxnRequest) -> None:
    assert plain_txn(request_.SerializeToString()) is None


@given(requests.map(lambda request: request.SerializeToString()), st.integers(0, 1 << 16), st.integers(0, 255))
@example(b"\x0a" * 20, 0, 10)
def test_the_fast_path_parser_agrees_with_protobuf(body: bytes, at: int, byte: int) -> None:
    """This also holds if the request is truncated or one byte is changed."""
    at %= len(body)
    for changed in (body, body[:at], body[:at] + bytes((byte,)) + body[at + 1 :]):
        found = plain_txn(changed)
        if found is not None:
            key, target, result, operand, success, failure = found
            request = validate_txn(changed)
            (comparison,) = request.compare
            assert (comparison.key, comparison.target, comparison.result) == (key, target, result)
            assert getattr(comparison, comparison.WhichOneof("target_union")) == operand
            for plain, branch in ((success, request.success), (failure, request.failure)):
                assert list(branch) == [
                    RequestOp(request_put=PutRequest.FromString(data))
                    if value_at
                    else RequestOp(request_range=RangeRequest(key=data))
                    for data, value_at in plain
                ]
