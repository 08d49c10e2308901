"""The wire protocol between the switches of two hosts."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.vmc.network.wire import BadMessage, Greeting, Unpacker, head, pack, pack_greeting, read_greeting

MESSAGES = st.lists(st.tuples(st.binary(min_size=1, max_size=32), st.binary(min_size=1, max_size=2000)), max_size=5)


@given(MESSAGES, st.lists(st.integers(0, 4000), max_size=5))
def test_messages_are_reassembled_however_the_stream_is_split(
    messages: list[tuple[bytes, bytes]], cuts: list[int]
) -> None:
    sent = b"".join(pack(head(network), frame) for network, frame in messages)
    places = [0, *sorted(cut for cut in cuts if cut < len(sent)), len(sent)]
    unpacker = Unpacker()
    found = [each for at, end in pairwise(places) for each in unpacker.feed(sent[at:end])]
    assert found == messages


def test_a_greeting_round_trips_with_its_host_and_networks() -> None:
    greeting = Greeting("h1", ("lan", "dmz"))
    ((network, body),) = Unpacker().feed(pack_greeting(greeting))
    assert (network, read_greeting(body)) == (b"", greeting)


@pytest.mark.parametrize("said", [b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\0\0", b"\0\0\0\x02\x05\0\0\0\0\0", b"\xff" * 8])
def test_malformed_messages_are_refused(said: bytes) -> None:
    with pytest.raises(BadMessage, match="invalid message length"):
        list(Unpacker().feed(said))
    with pytest.raises(BadMessage, match="invalid greeting"):
        read_greeting(said)
