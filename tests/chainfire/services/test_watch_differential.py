"""Differential test of watches: ChainFire and etcd must deliver the same events for the same changes."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from differential import GrpcExecutor, compare
from differential_requests import ENDS, KEYS, RequestSource
from etcd_server import running_etcd
from watch_client import WatchCall

from plasmacloud.rpc.proto.rpc_pb2 import (
    CompactionRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    WatchResponse,
)
from support.store import ChainFire
from support.wait import wait_until

CHANGES = frozenset({"Put", "DeleteRange", "Txn"})


class Pair:
    """Two servers, and a stream of watches at each."""

    def __init__(self, etcd: GrpcExecutor, chainfire: GrpcExecutor) -> None:
        self.servers = etcd, chainfire
        self.streams = [WatchCall(server.address) for server in self.servers]
        self.revision = 1

    def write(self, method: str, body: bytes) -> None:
        answers = [server.call(method, body) for server in self.servers]
        assert compare(method, body, *answers) is None
        if answers[0].code == 0:
            self.revision = PutResponse.FromString(answers[0].body).header.revision

    def create(self, *range_: bytes, **more: Any) -> None:
        """The same watch at both; returns when both have confirmed it."""
        answered = [sum(answer.created for answer in stream.answers) for stream in self.streams]
        for stream, before in zip(self.streams, answered, strict=True):
            stream.create(*range_, **more)
            stream.until(lambda answers, before=before: sum(answer.created for answer in answers) > before)

    def revision_now(self) -> int:
        """Return the current revision, which both servers share."""
        answer = self.servers[0].call("Range", RangeRequest(key=b"a").SerializeToString())
        return RangeResponse.FromString(answer.body).header.revision

    def close(self) -> None:
        for stream in self.streams:
            stream.close()


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[GrpcExecutor, GrpcExecutor]]:
    directory: Path = tmp_path_factory.mktemp("watches")
    with running_etcd(directory) as etcd, ChainFire(directory) as cluster:
        chainfire = GrpcExecutor(cluster.nodes[0].client)
        nothing = CompactionRequest(revision=0).SerializeToString()
        wait_until(
            lambda: etcd.call("Compact", nothing).code == chainfire.call("Compact", nothing).code != 0,
            "both compacted the empty store",
        )
        yield etcd, chainfire
        chainfire.close()


@pytest.fixture
def pair(servers: tuple[GrpcExecutor, GrpcExecutor]) -> Iterator[Pair]:
    both = Pair(*servers)
    yield both
    both.close()


def events_by_watch(answers: list[WatchResponse]) -> dict[int, list[Any]]:
    """Return each watch's events and control messages, regardless of how the server batched them."""
    found: dict[int, list[Any]] = {}
    for answer in answers:
        heard = found.setdefault(answer.watch_id, [])
        if answer.created or answer.canceled:
            heard.append((answer.created, answer.canceled, answer.compact_revision, answer.cancel_reason))
        if answer.created:
            heard.append(answer.header.revision)
        heard += answer.events
        assert all(event.kv.mod_revision <= answer.header.revision for event in answer.events)
    return found


def wait_for_same_events(pair: Pair) -> dict[int, list[Any]]:
    """Wait until both servers have delivered the same events, and return them."""
    etcd, chainfire = pair.streams

    def agreed() -> dict[int, list[Any]]:
        ours, theirs = events_by_watch(chainfire.answers), events_by_watch(etcd.answers)
        assert ours == theirs
        return theirs

    return wait_until(agreed, "both streams have the same responses", tolerate=AssertionError)


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.release("third-party")) for seed in (2, 3))]
)
def test_random_watches_get_the_same_events_as_on_etcd(pair: Pair, seed: int) -> None:
    rng = random.Random(seed)
    pair.write("Put", PutRequest(key=b"a", value=b"begin").SerializeToString())
    for method, body in RequestSource(seed).stream(600):
        if method not in CHANGES:
            continue
        pair.write(method, body)
        if rng.random() < 0.05:
            start = rng.choice((0, 0, pair.revision, pair.revision - rng.randrange(20), pair.revision + 3))
            key, end = rng.choice([*KEYS, b""]), rng.choice(ENDS)
            filters = rng.choice(([], [], [0], [1]))
            pair.create(key, end, start_revision=max(start, 0), prev_kv=rng.random() < 0.5, filters=filters)
    pair.create(b"a")
    pair.write("Put", PutRequest(key=b"a", value=b"end").SerializeToString())
    pair.streams[0].until(lambda answers: any(event.kv.value == b"end" for each in answers for event in each.events))
    heard = wait_for_same_events(pair)
    assert sum(map(len, heard.values())) > 300
    assert len(heard) > 10


def test_watch_corner_cases_behave_as_on_etcd(pair: Pair) -> None:
    for value in (b"1", b"2", b"3", b"4"):
        pair.write("Put", PutRequest(key=b"corner", value=value).SerializeToString())
    compacted = pair.revision - 1
    pair.write("Compact", CompactionRequest(revision=compacted, physical=True).SerializeToString())
    pair.create(b"corner", b"a")  # an empty range
    pair.create(b"corner", b"corner")
    pair.create(b"corner", watch_id=7)
    pair.create(b"corner", watch_id=7)  # in use
    pair.create(b"corner", watch_id=-5)
    pair.create(b"corner", start_revision=compacted - 1)  # ID 0 starts before the compact revision.
    wait_for_same_events(pair)
    pair.create(b"corner", start_revision=compacted, prev_kv=True)  # ID 1 starts at the compact revision.
    pair.create(b"corner", start_revision=compacted, filters=[0])
    pair.create(b"corner", start_revision=compacted + 1, prev_kv=True)
    pair.create(b"", b"\0")
    pair.create(b"", b"")
    wait_for_same_events(pair)
    for stream in pair.streams:
        stream.cancel(7)
        stream.cancel(99)  # This watch does not exist.
        stream.until(lambda answers: any(each.canceled and each.watch_id == 7 for each in answers))
    pair.write("Put", PutRequest(key=b"corner", value=b"5").SerializeToString())
    pair.streams[0].until(lambda answers: any(event.kv.value == b"5" for each in answers for event in each.events))
    heard = wait_for_same_events(pair)
    assert (False, True, compacted, "") in heard[0]
    assert heard[7][-1] == (False, True, 0, "")


def test_a_progress_request_is_answered(pair: Pair) -> None:
    pair.create(b"a")
    pair.create(b"b", b"c")
    for stream in pair.streams:
        stream.ask_progress()
        stream.until(lambda answers: answers[-1].watch_id == -1)
    answers = [stream.answers[-1] for stream in pair.streams]
    assert [answer.header.revision for answer in answers] == [pair.revision_now()] * 2
    assert answers[0].SerializeToString()[-11:] == answers[1].SerializeToString()[-11:]
