"""Command batches round-trip through their encoding, and malformed data is rejected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.chainfire.state.commands import CommandBatch, CommandError, check_batch, decode, encode_batch
from plasmacloud.chainfire.state.member_commands import CommandKind

u64 = st.integers(0, (1 << 64) - 1)
commands = st.lists(st.tuples(st.sampled_from(CommandKind), st.binary(max_size=50)), max_size=5)
batches = st.lists(st.builds(CommandBatch, u64, u64, st.integers(1, 1 << 60), commands), max_size=4)


def encode(items: list[CommandBatch]) -> bytes:
    return b"".join(encode_batch(*item) for item in items)


@given(items=batches)
def test_batches_round_trip(items: list[CommandBatch]) -> None:
    assert decode(encode(items)) == items


@given(items=batches, cut=st.integers(1, 40))
def test_a_truncated_entry_is_rejected(items: list[CommandBatch], cut: int) -> None:
    data = encode(items)
    whole = {len(encode(items[:n])) for n in range(len(items) + 1)}
    if 0 < cut <= len(data) and len(data) - cut not in whole:
        with pytest.raises(CommandError):
            decode(data[:-cut])


@given(data=st.binary(max_size=200))
def test_arbitrary_bytes_round_trip_or_raise_command_error(data: bytes) -> None:
    try:
        found = decode(data)
    except CommandError:
        return
    assert encode(found) == data, "accepted data must round-trip"


@pytest.mark.parametrize(
    "data",
    [
        encode_batch(1, 1, 1, [(200, b"")]),
        encode_batch(1, 1, 1, [(0, b"")]),
        bytes(28),  # sequence number 0
        encode_batch(1, 1, (1 << 64) - 1, [(1, b"")]),
        encode_batch(1, 1, 1, [])[:-4] + b"\xff\xff\xff\xff",
        encode_batch(1, 1, 1, [(1, b"abc")])[:-1],
    ],
)
def test_invalid_batches_are_rejected(data: bytes) -> None:
    with pytest.raises(CommandError):
        decode(data)


def test_forwarded_data_must_contain_exactly_one_batch() -> None:
    one = encode_batch(1, 2, 3, [(CommandKind.PUT, b"x")])
    check_batch(one)
    for data in (b"", one + one, one[:-1]):
        with pytest.raises(CommandError):
            check_batch(data)
