"""Connections share the event loop's time budget fairly. The tests use a fake loop and clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest
from rpc_harness import Wire, headers, message, request, run

from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles
from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.h2.frames import DATA, END_STREAM, HEADERS
from plasmacloud.rpc.limits import ChannelOptions, Limits
from plasmacloud.rpc.server.connection import ServerConnection
from plasmacloud.rpc.server.read_scheduler import SHARE_FRAMES, ReadScheduler
from plasmacloud.rpc.server.routes import Shedding
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable, UnaryCall
from plasmacloud.rpc.status import StatusCode
from support.wait import DEADLINE_S

UNARY = "/test.Busy/Unary"
COST_S = 0.001  # what a request costs, on the test's clock
BUDGET_S = 0.1
SHARE = SHARE_FRAMES // 2  # requests


class FakeLoop:
    """An event loop that the test steps. Time passes only while requests are handled."""

    def __init__(self) -> None:
        self.now = 50.0
        self._soon: list[Callable[[], None]] = []

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._soon.append(callback)

    def turn(self) -> float:
        """Run one iteration and return its duration."""
        began = self.now
        soon, self._soon = self._soon, []
        for callback in soon:
            callback()
        return self.now - began

    @property
    def idle(self) -> bool:
        return not self._soon


class Clients:
    """Connections of one server, and what it has handled, in order: (connection, stream)."""

    def __init__(self, connections: int, limits: Limits) -> None:
        self.loop = FakeLoop()
        self.turns = ReadScheduler(self.loop.call_soon, lambda: self.loop.now, BUDGET_S)
        self.handled: list[tuple[int, int]] = []
        self.shed: bool = False
        table = ServiceTable()
        table.unary(UNARY, self._serve, Shedding(lambda: self.shed, "too many"))
        self.wires = [Wire(table, limits) for _ in range(connections)]
        for wire in self.wires:
            wire.connection._turns = self.turns

    def _serve(self, call: UnaryCall, body: bytes) -> None:
        self.loop.now += COST_S
        numbers: list[ServerConnection] = [wire.connection for wire in self.wires]
        self.handled.append((numbers.index(call.connection), call.id))
        call.reply(body)

    def send(self, connection: int, requests: int, first: int = 1) -> None:
        streams = range(first, first + 2 * requests, 2)
        self.wires[connection].send(*(request(stream, UNARY, b"x") for stream in streams))

    def paused(self, connection: int) -> bool:
        return not self.wires[connection].transport.reading

    def handled_by(self, connection: int) -> int:
        return sum(who == connection for who, _ in self.handled)

    def lose(self) -> None:
        for wire in self.wires:
            wire.lose()


NO_QUEUE_TIMEOUT = Limits(max_line_s=1e9)  # This limit uses the real clock, which most of these tests do not.


def with_clients(connections: int, test: Callable[[Clients], None], limits: Limits = NO_QUEUE_TIMEOUT) -> None:
    async def main() -> None:
        clients = Clients(connections, limits)
        test(clients)
        clients.lose()

    run(main())


def test_requests_within_the_budget_are_handled_immediately() -> None:
    def test(clients: Clients) -> None:
        clients.send(0, 40)
        clients.send(1, 40)
        assert len(clients.handled) == 80
        assert clients.turns.throttled == 0
        assert not clients.paused(0)
        assert not clients.paused(1)
        clients.loop.turn()
        assert clients.loop.idle, "an idle server has no turns"

    with_clients(2, test)


def test_a_loop_iteration_exceeds_its_budget_by_at_most_one_share() -> None:
    def test(clients: Clients) -> None:
        clients.send(0, 1000)
        assert clients.loop.now - 50.0 <= BUDGET_S + SHARE * COST_S, "what has arrived in the first turn"
        assert clients.paused(0), "the client is slowed down"
        turns = 0
        while len(clients.handled) < 1000:
            assert clients.loop.turn() <= BUDGET_S + SHARE * COST_S
            turns += 1
        assert turns <= 1000 * COST_S / BUDGET_S
        clients.loop.turn()
        assert not clients.paused(0)
        assert clients.handled == [(0, stream) for stream in range(1, 2000, 2)], "in order, each once"

    with_clients(1, test)


def test_a_client_that_floods_does_not_hold_up_another() -> None:
    def test(clients: Clients) -> None:
        clients.send(0, 1000)
        clients.send(1, 1)  # in the same turn, behind the flood
        assert clients.handled_by(1) == 0
        clients.loop.turn()
        assert clients.handled_by(1) == 1, "in the next turn, whatever the other one still has"
        assert clients.handled_by(0) < 300

    with_clients(2, test)


def test_flooding_connections_get_equal_shares() -> None:
    def test(clients: Clients) -> None:
        for connection in range(10):
            clients.send(connection, 500)
        for _ in range(25):
            clients.loop.turn()
        rest = [clients.handled_by(connection) for connection in range(1, 10)]
        assert max(rest) - min(rest) <= SHARE
        assert clients.handled_by(0) - min(rest) <= BUDGET_S / COST_S + SHARE, "the first had the first turn"
        while not clients.loop.idle:
            clients.loop.turn()
        assert len(clients.handled) == 5000

    with_clients(10, test)


def test_a_new_connection_queues_behind_waiting_ones() -> None:
    def test(clients: Clients) -> None:
        clients.send(0, 500)
        clients.send(1, 500)
        clients.loop.turn()
        before = len(clients.handled)
        clients.send(2, 10)
        assert len(clients.handled) == before
        clients.loop.turn()
        assert clients.handled_by(2) == 10

    with_clients(3, test)


def test_a_connection_with_only_a_partial_request_resumes_reading() -> None:
    def test(clients: Clients) -> None:
        clients.send(0, 150)
        whole = request(301, UNARY, b"x")
        clients.wires[0].connection.data_received(whole[:-1])  # read before the transport was paused
        while not clients.loop.idle:
            clients.loop.turn()
        assert clients.handled_by(0) == 150
        assert not clients.paused(0)
        clients.wires[0].send(whole[-1:])
        assert clients.handled[-1] == (0, 301)

    with_clients(1, test)


def test_a_lost_connection_is_removed_from_the_queue() -> None:
    def test(clients: Clients) -> None:
        clients.send(0, 500)
        clients.send(1, 500)
        clients.wires[0].connection.connection_lost(None)
        handled = clients.handled_by(0)
        while not clients.loop.idle:
            clients.loop.turn()
        assert clients.handled_by(0) == handled
        assert clients.handled_by(1) == 500
        assert len(clients.turns) == 0

    with_clients(2, test)


def test_reading_stays_paused_while_the_client_does_not_read_replies() -> None:
    def test(clients: Clients) -> None:
        clients.send(0, 150)
        clients.wires[0].connection.pause_writing()
        while not clients.loop.idle:
            clients.loop.turn()
        assert clients.handled_by(0) == 150
        assert clients.paused(0)
        clients.wires[0].connection.resume_writing()
        assert not clients.paused(0)

    with_clients(1, test)


def test_other_tasks_wait_at_most_one_budget_under_client_load() -> None:
    """Heartbeats, ticks and finished disk writes are callbacks of the loop, as this beat is."""

    def test(clients: Clients) -> None:
        beats: list[float] = []

        def beat() -> None:
            beats.append(clients.loop.now)
            if len(clients.handled) < 8000:
                clients.loop.call_soon(beat)

        clients.loop.call_soon(beat)
        for connection in range(16):
            clients.send(connection, 500)
        while not clients.loop.idle:
            clients.loop.turn()
        assert len(clients.handled) == 8000
        longest = max(later - earlier for earlier, later in pairwise(beats))
        assert longest <= BUDGET_S + 2 * SHARE * COST_S

    with_clients(16, test)


@pytest.mark.parametrize("secured", [False, True])
def test_deferred_requests_are_all_answered_over_real_sockets(tmp_path: Path, secured: bool) -> None:
    """With a zero budget, every share is queued, and reading pauses and resumes constantly."""
    table = ServiceTable()
    table.unary(UNARY, lambda call, body: call.reply(body))
    init_authority(tmp_path)
    issue(tmp_path, "server", ["127.0.0.1"])

    async def main() -> None:
        server = Server(table, limits=NO_QUEUE_TIMEOUT)
        tls = ServerTls(TlsFiles.of(tmp_path, "server")) if secured else None
        host, port = await server.start("127.0.0.1", 0, tls=tls)
        loop = asyncio.get_running_loop()
        server.turns = ReadScheduler(loop.call_soon, loop.time, budget_s=0.0)
        own = ClientTls(TlsFiles(authority=tmp_path / "ca.crt")) if secured else None
        # Client and server share this loop, and starting the calls takes one long turn of it. On a busy machine that
        # turn outlasts the default timeouts for connecting and for keepalive pings, which this test is not about.
        options = ChannelOptions(connect_timeout_s=20.0, keepalive_interval_s=None, stream_keepalive_interval_s=None)
        channels = [Channel(host, port, tls=own, options=options) for _ in range(4)]
        try:
            bodies = [b"%d" % number + b"x" * (number % 3000) for number in range(4000)]
            calls = [channels[number % 4].unary(UNARY, body, timeout=DEADLINE_S) for number, body in enumerate(bodies)]
            assert await asyncio.gather(*calls) == bodies
            assert server.turns.throttled > 4000 / SHARE / 2
            assert len(server.turns) == 0
        finally:
            for channel in channels:
                await channel.close()
            await server.close(0)

    run(main())


@pytest.mark.parametrize("split", [False, True])
def test_a_request_is_shed_before_its_body_is_read(split: bool) -> None:
    def test(clients: Clients) -> None:
        wire = clients.wires[0]
        clients.shed = True
        answer = wire.send(headers(1, UNARY)) if split else wire.send(headers(1, UNARY), message(1, b"no protobuf"))
        assert [(frame.kind, frame.flags & END_STREAM) for frame in answer] == [(HEADERS, END_STREAM)]
        fields = wire.fields(answer[0])
        assert fields["grpc-status"] == str(int(StatusCode.RESOURCE_EXHAUSTED))
        assert fields["grpc-message"] == "too many"
        if split:
            assert wire.send(message(1, b"the rest is read and dropped")) == []
        assert not wire.connection.streams
        assert clients.handled == []
        assert wire.server.counters.shed == 1
        clients.shed = False
        assert [frame.kind for frame in wire.send(request(3, UNARY, b"x"))] == [HEADERS, DATA, HEADERS]

    with_clients(1, test)


def test_requests_that_were_queued_too_long_are_shed() -> None:
    def test(clients: Clients) -> None:
        clients.send(0, 1000)
        wire = clients.wires[0]
        wire.taken()
        wire.connection.received_s -= 2e6  # on the connection's clock, which is the real one
        for _ in range(wire.connection.limits.max_line_turns - 1):
            clients.loop.turn()
        served = len(clients.handled)
        assert served > 300
        assert wire.server.counters.shed == 0, (
            "elapsed time alone must not shed, because the process may have been paused"
        )
        wire.taken()
        clients.loop.turn()
        refused = [frame for frame in wire.taken() if frame.kind == HEADERS and frame.flags & END_STREAM]
        assert len(clients.handled) == served
        assert wire.server.counters.shed == len(refused) == 1000 - served
        clients.loop.turn()
        clients.send(0, 1, first=2001)
        assert clients.handled[-1] == (0, 2001), "a new request must be served"

    with_clients(1, test, Limits(max_line_s=1e6))
