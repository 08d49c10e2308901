"""Streams of watches as a foreign client (grpcio) sees them: ids, fragments, progress, limits, and how they end."""

from collections.abc import Iterator

import grpc
import pytest
from watch_client import WatchCall
from watch_server import WatchServer, watch_server

from plasmacloud.chainfire.mvcc.watch_hub import WatchHub
from plasmacloud.chainfire.services.watch import LEAVING, UNREADABLE
from plasmacloud.chainfire.services.watch_stream import WatchLimits
from plasmacloud.rpc.proto.rpc_pb2 import PutRequest, WatchResponse
from support.wait import wait_until

SMALL_WINDOW = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
"""A connection of its own, with a window that does not grow."""


@pytest.fixture
def server() -> Iterator[WatchServer]:
    with watch_server() as running:
        yield running


@pytest.fixture
def call(server: WatchServer) -> Iterator[WatchCall]:
    stream = WatchCall(server.address)
    yield stream
    stream.close()


def created(answers: list[WatchResponse]) -> int:
    return sum(answer.created for answer in answers)


def test_several_watches_share_a_stream(server: WatchServer, call: WatchCall) -> None:
    call.create(b"a")
    call.create(b"a", watch_id=1)
    call.create(b"", b"\0")
    answers = call.until(lambda answers: created(answers) == 3)
    assert [answer.watch_id for answer in answers] == [0, 1, 2]
    server.put(b"a", b"x")
    server.put(b"b")
    call.until(lambda _: len(list(call.events(2))) == 2)
    assert [len(list(call.events(watch))) for watch in (0, 1, 2)] == [1, 1, 2]


def test_watches_continue_after_the_client_half_closes_the_stream(server: WatchServer, call: WatchCall) -> None:
    call.create(b"a")
    call.half_close()
    call.until(created)
    server.put(b"a")
    call.until(lambda answers: answers[-1].events)


def test_a_large_revision_is_fragmented_on_request(
    server: WatchServer, call: WatchCall, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WatchHub, "part_bytes", 5_000)
    call.create(b"k", b"l", fragment=True)
    call.create(b"k", b"l")
    call.until(lambda answers: created(answers) == 2)
    for number in range(1000):
        server.put(b"k%04d" % number)
    server.delete(b"k", b"l")
    call.until(lambda _: all(len(list(call.events(watch))) == 2000 for watch in (0, 1)))
    pieces, whole = (
        [answer for answer in call.answers if answer.watch_id == watch and answer.events and answer.events[0].type]
        for watch in (0, 1)
    )
    assert len(whole) == 1
    assert [answer.fragment for answer in pieces] == [True] * (len(pieces) - 1) + [False]
    assert len(pieces) > 2
    assert all(len(answer.SerializeToString()) < 6_000 for answer in pieces)


def test_a_progress_reply_waits_until_all_watches_of_the_stream_reach_its_revision(
    server: WatchServer, call: WatchCall
) -> None:
    call.create(b"a", b"b", start_revision=1)
    call.create(b"b", start_revision=4)
    call.until(lambda answers: created(answers) == 2)
    call.ask_progress()  # A reply at revision 1 would make a client resume the second watch too early.
    server.put(b"a1")
    server.put(b"a2")
    call.until(lambda _: len(list(call.events(0))) == 2)
    assert all(answer.watch_id != -1 for answer in call.answers)
    server.put(b"a3")
    answers = call.until(lambda answers: answers[-1].watch_id == -1)
    assert answers[-1].header.revision == 4
    assert len(list(call.events(0))) == 3


def test_an_idle_watch_gets_periodic_progress_notifications() -> None:
    with watch_server(progress_s=0.2) as server:
        call = WatchCall(server.address)
        call.create(b"a", progress_notify=True)
        call.create(b"a")
        call.until(lambda answers: created(answers) == 2)
        server.put(b"b")
        answers = call.until(lambda answers: answers[-1].header.revision == 2)
        assert answers[-1].watch_id == 0
        assert not answers[-1].events
        assert len([answer for answer in answers if answer.watch_id == 1]) == 1
        call.close()


def test_more_watches_than_allowed_are_refused_at_once() -> None:
    with watch_server(limits=WatchLimits(per_connection=2, per_member=3)) as server:
        call, other = (
            WatchCall(server.address),
            WatchCall(server.address, options=[("grpc.use_local_subchannel_pool", 1)]),
        )
        for _ in range(3):
            call.create(b"a")
        answers = call.until(lambda answers: created(answers) == 3)
        assert "2 are allowed" in answers[-1].cancel_reason
        assert answers[-1].canceled
        assert answers[-1].watch_id == -1
        call.cancel(0)
        call.create(b"a")
        answers = call.until(lambda answers: created(answers) == 4)
        assert not answers[-1].canceled
        for _ in range(2):
            other.create(b"a")
        answers = other.until(lambda answers: created(answers) == 2)
        assert "on this member" in answers[-1].cancel_reason
        call.close()
        other.close()


def test_a_stalled_reader_gets_all_events_when_it_resumes(server: WatchServer, call: WatchCall) -> None:
    frozen = WatchCall(server.address, options=SMALL_WINDOW, reading=False)
    frozen.create(b"a", start_revision=2)  # The client cannot see the confirmation, so it needs a start revision.
    call.create(b"a")
    call.until(created)
    for number in range(400):
        server.put(b"a", b"%d" % number + b"x" * 20_000)
    call.until(lambda _: len(list(call.events())) == 400)
    queued = server.do(lambda: [stream.call.queued_bytes for stream in server.service._streams])
    assert 60_000 < max(queued) < 300_000, "what waits for a reader is bounded"
    frozen.go_on()
    frozen.until(lambda _: len(list(frozen.events())) == 400)
    assert [event.kv.value for event in frozen.events()] == [event.kv.value for event in call.events()]
    frozen.close()


def test_a_reader_that_stalls_too_long_is_disconnected() -> None:
    with watch_server(limits=WatchLimits(stall_s=0.3)) as server:
        frozen = WatchCall(server.address, options=SMALL_WINDOW, reading=False)
        frozen.create(b"a")
        wait_until(lambda: server.do(lambda: server.store.watches.feeds), "the watch exists")
        for number in range(200):
            server.put(b"a", b"%d" % number + b"x" * 20_000)
        streams = server.service._streams
        wait_until(lambda: server.do(lambda: not streams))
        frozen.go_on()
        assert frozen.until_ended().code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        frozen.close()


def test_a_watch_from_a_compacted_revision_is_cancelled(server: WatchServer, call: WatchCall) -> None:
    for _ in range(5):
        server.put(b"a")
    server.compact(4)
    call.create(b"a", start_revision=3)
    answers = call.until(lambda answers: answers and answers[-1].canceled)
    assert answers[-1].compact_revision == 4
    call.create(b"a", start_revision=answers[-1].compact_revision)
    call.until(lambda _: len(list(call.events(1))) == 3)


def test_a_new_watch_that_needs_a_leader_waits_out_an_election(server: WatchServer) -> None:
    server.replica.config.election_timeout_s = 60.0
    server.replica.leader_id, server.replica.between_leaders = 0, True
    demanding = WatchCall(server.address, metadata=[("hasleader", "true")])
    demanding.create(b"a")
    demanding.until(created)
    demanding.close()


def test_a_watch_that_requires_a_leader_fails_without_one(server: WatchServer, call: WatchCall) -> None:
    demanding = WatchCall(server.address, metadata=[("hasleader", "true")])
    for stream in (demanding, call):
        stream.create(b"a")
        stream.until(created)
    server.replica.leader_id = 0
    ended = demanding.until_ended()
    assert (ended.code(), ended.details()) == (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
    ended = WatchCall(server.address, metadata=[("hasleader", "true")]).until_ended()
    assert (ended.code(), ended.details()) == (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
    server.put(b"a")
    call.until(lambda answers: answers[-1].events)


def test_streams_end_with_unavailable_when_the_member_shuts_down() -> None:
    with watch_server() as server:
        call = WatchCall(server.address)
        call.create(b"a")
        call.until(created)
    ended = call.until_ended()
    assert (ended.code(), ended.details()) == (grpc.StatusCode.UNAVAILABLE, LEAVING)


def test_a_deadline_ends_a_stream_and_its_watches(server: WatchServer) -> None:
    call = WatchCall(server.address, timeout=0.3)
    call.create(b"a")
    assert call.until_ended().code() is grpc.StatusCode.DEADLINE_EXCEEDED
    wait_until(lambda: server.do(lambda: not server.store.watches.feeds))


def test_unreadable_history_ends_the_stream_with_unavailable(server: WatchServer, call: WatchCall) -> None:
    call.create(b"a")
    call.until(created)
    server.do(lambda: server.store.put(PutRequest(key=b"a")) and server.store.records.active.clear())
    ended = call.until_ended()
    assert (ended.code(), ended.details()) == (grpc.StatusCode.UNAVAILABLE, UNREADABLE)
