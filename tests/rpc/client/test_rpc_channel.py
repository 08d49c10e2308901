"""Our gRPC client and server over real sockets: replies, errors, and whether a failed call was executed."""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable

import pytest
import uvloop
from rpc_harness import EchoService, run, serving

from plasmacloud.base.errors import ExitCode
from plasmacloud.rpc.client import channel as channel_module
from plasmacloud.rpc.client.addresses import NumericAddress
from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.h2 import frames
from plasmacloud.rpc.h2.errors import ErrorCode
from plasmacloud.rpc.limits import ChannelOptions, Limits
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.status import Execution, RpcError, StatusCode
from support.wait import DEADLINE_S, wait_until_async

UNARY = "/test.Echo/Unary"


def with_channel(test, limits: Limits | None = None, **options) -> EchoService:
    service = EchoService()

    async def main() -> None:
        async with serving(service.table, limits) as (server, host, port):
            channel = Channel(host, port, options=ChannelOptions(**options))
            try:
                await test(channel, service, server)
            finally:
                await channel.close()

    run(main())
    return service


async def error_of(awaitable) -> RpcError:
    with pytest.raises(RpcError) as caught:
        await awaitable
    return caught.value


def test_many_concurrent_calls_share_one_connection_and_few_writes() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        assert not channel.connected
        bodies = [b"%d" % i for i in range(500)]
        replies = await asyncio.gather(*[channel.unary(UNARY, b, timeout=DEADLINE_S) for b in bodies])
        assert replies == bodies
        assert len(server.connections) == 1
        assert channel._connection is not None
        before = channel._connection.flushes
        await asyncio.gather(*[channel.unary(UNARY, b, timeout=DEADLINE_S) for b in bodies[:200]])
        assert channel._connection.flushes - before <= 3
        assert channel.connected

    with_channel(test)


def test_server_statuses_and_metadata_reach_the_caller() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        error = await error_of(channel.unary("/test.Echo/Fail", b"", timeout=DEADLINE_S))
        assert (error.code, error.message) == (StatusCode.FAILED_PRECONDITION, "no: ä%\n")
        assert error.executed is Execution.ANSWERED
        assert list(error.metadata) == [("why-bin", b"\x00\xff")]
        error = await error_of(channel.unary("/no/such", b"", timeout=DEADLINE_S))
        assert (error.code, error.executed) == (StatusCode.UNIMPLEMENTED, Execution.ANSWERED)
        error = await error_of(channel.unary("/test.Echo/Async", b"refuse", timeout=DEADLINE_S))
        assert (error.code, error.message) == (StatusCode.ABORTED, "refused")
        assert await channel.unary("/test.Echo/Async", b"ok", timeout=DEADLINE_S) == b"ok"
        sent = [("key", "value"), ("raw-bin", b"\x00\x01\xff")]
        await channel.unary("/test.Echo/Metadata", b"", timeout=DEADLINE_S, metadata=sent)
        assert service.metadata == sent

    with_channel(test)


def test_large_messages_pass_and_oversized_ones_are_refused() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        body = bytes(range(256)) * 8000
        assert await channel.unary(UNARY, body, timeout=DEADLINE_S) == body
        error = await error_of(channel.unary(UNARY, bytes(3 << 20), timeout=DEADLINE_S))
        assert (error.code, error.executed) == (StatusCode.RESOURCE_EXHAUSTED, Execution.ANSWERED)
        assert await channel.unary(UNARY, b"still fine", timeout=DEADLINE_S) == b"still fine"

    with_channel(test)


def test_a_response_that_the_client_rejects_counts_as_executed() -> None:
    """A caller that considered the response lost would retry forever."""

    async def main() -> None:
        async with serving(EchoService().table) as (_, host, port):
            channel = Channel(host, port, limits=Limits(max_recv_bytes=100_000))
            for path, order in (("/test.Echo/Zeros", b"100001"), ("/test.Echo/Pieces", b"50")):
                error = await error_of(channel.unary(path, order, timeout=DEADLINE_S))
                assert (error.code, error.executed) == (StatusCode.RESOURCE_EXHAUSTED, Execution.ANSWERED)
                assert "larger than max" in error.message
            assert await channel.unary(UNARY, b"still fine", timeout=DEADLINE_S) == b"still fine"
            await channel.close()

    run(main())


def test_streaming_calls_deliver_messages_trailers_and_errors() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        async with channel.stream("/test.Echo/Server", timeout=DEADLINE_S) as call:
            await call.send(b"3")
            call.done_sending()
            assert [m async for m in call] == [b"0", b"1", b"2"]
            assert call.trailing_metadata == [("count", "3")]
        async with channel.stream("/test.Echo/Client", timeout=DEADLINE_S) as call:
            for _ in range(100):
                await call.send(bytes(1000))
            call.done_sending()
            assert await call.__anext__() == b"100000"
        async with channel.stream("/test.Echo/Bidi", timeout=DEADLINE_S) as call:
            for i in range(10):
                await call.send(b"%d" % i)
                assert await call.__anext__() == b"%d" % i
        async with channel.stream("/test.Echo/CrashStream", timeout=DEADLINE_S) as call:
            assert await call.__anext__() == b"one"
            error = await error_of(call.__anext__())
            assert (error.code, error.executed) == (StatusCode.INTERNAL, Execution.ANSWERED)
            with pytest.raises(RpcError):
                await call.send(b"more")

    with_channel(test)


@pytest.fixture
def client_expires_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send a later deadline to the server. Otherwise, its status races with the client's own timer."""
    monkeypatch.setattr("plasmacloud.rpc.client.channel.format_timeout", lambda _: b"1H")


@pytest.mark.usefixtures("client_expires_first")
def test_leaving_a_stream_cancels_its_handler() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        async with channel.stream("/test.Echo/HangStream") as call:
            assert await call.initial_metadata() == [("early", "yes")]
        await wait_until_async(lambda: service.cancelled == ["hang_stream"])
        async with channel.stream("/test.Echo/HangStream", timeout=1.0) as call:
            error = await error_of(call.__anext__())
            assert (error.code, error.executed) == (StatusCode.DEADLINE_EXCEEDED, Execution.UNKNOWN)

    with_channel(test)


@pytest.mark.usefixtures("client_expires_first")
def test_a_passed_deadline_is_an_unknown_outcome_and_cancels_the_handler() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        await channel.connect(DEADLINE_S)
        error = await error_of(channel.unary("/test.Echo/Hang", b"", timeout=1.0))
        assert (error.code, error.executed) == (StatusCode.DEADLINE_EXCEEDED, Execution.UNKNOWN)
        assert error.exit_code is ExitCode.OUTCOME_UNKNOWN
        error = await error_of(channel.unary("/test.Echo/Hang", b"", timeout=0))
        assert (error.code, error.executed) == (StatusCode.DEADLINE_EXCEEDED, Execution.NOT_EXECUTED)
        await wait_until_async(lambda: service.cancelled == ["hang"])
        assert await channel.unary(UNARY, b"x", timeout=DEADLINE_S) == b"x"

    with_channel(test)


def test_the_server_receives_the_deadline_of_a_call() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        calling = asyncio.create_task(channel.unary("/test.Echo/Keep", b"", timeout=100_000))
        (call,) = await wait_until_async(lambda: service.kept)
        assert call.deadline - asyncio.get_running_loop().time() == pytest.approx(100_000, rel=0.02)
        call.reply(b"")
        await calling

    with_channel(test)


def test_cancelling_the_caller_resets_the_call() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        task = asyncio.create_task(channel.unary("/test.Echo/Hang", b"", timeout=DEADLINE_S))
        await wait_until_async(lambda: service.started)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await wait_until_async(lambda: service.cancelled == ["hang"])

    with_channel(test)


def test_calls_beyond_the_stream_limit_are_queued() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        replies = await asyncio.gather(
            *[channel.unary("/test.Echo/Async", b"%d" % i, timeout=DEADLINE_S) for i in range(50)]
        )
        assert replies == [b"%d" % i for i in range(50)]
        blockers = [asyncio.create_task(channel.unary("/test.Echo/Hang", b"", timeout=DEADLINE_S)) for _ in range(3)]
        await wait_until_async(lambda: service.started == 3)
        error = await error_of(channel.unary(UNARY, b"", timeout=0.05))
        assert (error.code, error.executed) == (StatusCode.DEADLINE_EXCEEDED, Execution.NOT_EXECUTED)
        for task in blockers:
            task.cancel()
        await asyncio.wait(blockers)

    with_channel(test, Limits(max_concurrent_streams=3))


def test_a_refused_connection_is_not_executed_and_fails_fast_until_the_next_attempt() -> None:
    async def main() -> None:
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", 0))
            port = taken.getsockname()[1]
            channel = Channel("127.0.0.1", port, options=ChannelOptions(backoff_initial_s=60, backoff_max_s=60))
            for _ in range(2):
                error = await error_of(channel.unary(UNARY, b"", timeout=DEADLINE_S))
                assert (error.code, error.executed) == (StatusCode.UNAVAILABLE, Execution.NOT_EXECUTED)
                assert "refused" in error.message
            assert channel._failures == 1, "the second call did not try again"
            assert (await error_of(channel.connect(DEADLINE_S))).executed is Execution.NOT_EXECUTED
            assert channel._failures == 2
            await channel.close()
            assert "closed" in (await error_of(channel.unary(UNARY, b"", timeout=DEADLINE_S))).message

    run(main())


def test_the_channel_reconnects_after_the_server_returns() -> None:
    async def main() -> None:
        service = EchoService()
        first = Server(service.table)
        host, port = await first.start("127.0.0.1", 0)
        channel = Channel(host, port, options=ChannelOptions(backoff_initial_s=0.001, backoff_max_s=0.005))
        assert await channel.unary(UNARY, b"a", timeout=DEADLINE_S) == b"a"
        await first.close(1)
        await wait_until_async(lambda: not channel.connected)
        assert (await error_of(channel.unary(UNARY, b"", timeout=DEADLINE_S))).executed is Execution.NOT_EXECUTED
        second = Server(service.table)
        await second.start(host, port)
        reply = b""
        while not reply:
            with contextlib.suppress(RpcError):
                reply = await channel.unary(UNARY, b"b", timeout=DEADLINE_S)
            await asyncio.sleep(0.001)
        assert reply == b"b"
        await channel.close()
        await second.close(1)

    run(main())


Script = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def scripted(script: Script) -> tuple[asyncio.Server, int]:
    """Start a server that runs the script after it has received the client's preface."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readexactly(len(frames.PREFACE))
        writer.write(frames.settings_frame([]))
        try:
            await script(reader, writer)
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    return server, server.sockets[0].getsockname()[1]


async def read_until(reader: asyncio.StreamReader, mark: bytes) -> None:
    seen = b""
    while mark not in seen:
        data = await reader.read(65536)
        assert data
        seen += data


@pytest.mark.parametrize(
    ("answer", "code", "executed"),
    [
        (b"", StatusCode.UNAVAILABLE, Execution.UNKNOWN),
        (frames.rst_stream_frame(1, ErrorCode.REFUSED_STREAM), StatusCode.UNAVAILABLE, Execution.NOT_EXECUTED),
        (frames.rst_stream_frame(1, ErrorCode.INTERNAL_ERROR), StatusCode.INTERNAL, Execution.UNKNOWN),
        (frames.goaway_frame(0, ErrorCode.NO_ERROR), StatusCode.UNAVAILABLE, Execution.NOT_EXECUTED),
        (frames.goaway_frame(1, ErrorCode.NO_ERROR), StatusCode.UNAVAILABLE, Execution.UNKNOWN),
        (frames.goaway_frame(1, ErrorCode.INTERNAL_ERROR), StatusCode.UNAVAILABLE, Execution.UNKNOWN),
        (frames.frame_header(3, 1, 5, 1) + b"\x8d\x8d\x8d", StatusCode.UNIMPLEMENTED, Execution.UNKNOWN),
        (frames.frame_header(1, 1, 5, 1) + b"\x88", StatusCode.UNKNOWN, Execution.UNKNOWN),
        (b"garbage" * 10, StatusCode.UNAVAILABLE, Execution.UNKNOWN),
    ],
    ids=["death", "refused", "reset", "goaway below", "goaway above", "goaway error", "404", "no status", "garbage"],
)
def test_server_failures_give_the_correct_execution_status(
    answer: bytes, code: StatusCode, executed: Execution
) -> None:
    async def script(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await read_until(reader, b"request body")
        writer.write(answer)
        await writer.drain()

    async def main() -> None:
        server, port = await scripted(script)
        channel = Channel("127.0.0.1", port)
        error = await error_of(channel.unary("/a/b", b"request body", timeout=DEADLINE_S))
        assert (error.code, error.executed) == (code, executed)
        await channel.close()
        server.close()

    run(main())


def test_a_partly_sent_request_counts_as_not_executed() -> None:
    async def script(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await read_until(reader, b"xxxx")  # the first 64 KiB; no window is ever granted

    async def main() -> None:
        server, port = await scripted(script)
        channel = Channel("127.0.0.1", port)
        error = await error_of(channel.unary("/a/b", b"x" * 200_000, timeout=DEADLINE_S))
        assert (error.code, error.executed) == (StatusCode.UNAVAILABLE, Execution.NOT_EXECUTED)
        await channel.close()
        server.close()

    run(main())


def test_a_silent_peer_is_noticed_by_keepalive() -> None:
    async def script(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(65536):
            pass

    async def main() -> None:
        server, port = await scripted(script)
        options = ChannelOptions(keepalive_interval_s=0.02, keepalive_timeout_s=0.5)
        channel = Channel("127.0.0.1", port, options=options)
        error = await error_of(channel.unary("/a/b", b"", timeout=DEADLINE_S))
        assert (error.code, error.executed) == (StatusCode.UNAVAILABLE, Execution.UNKNOWN)
        assert "keepalive" in error.message
        await channel.close()
        server.close()

    run(main())


def test_keepalive_pings_during_a_long_call_stay_within_etcds_limit() -> None:
    """etcd closes the connection at the third early ping. A response resets its count."""
    ping = bytes([0, 0, 8, 6, 0, 0, 0, 0, 0])  # The frame header of a PING without ACK.
    sent = bytearray()

    async def main() -> None:
        service = EchoService()
        async with serving(service.table, None) as (_server, host, port):

            async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                back, forth = await asyncio.open_connection(host, port)

                async def copy(source: asyncio.StreamReader, to: asyncio.StreamWriter, seen: bytearray) -> None:
                    while data := await source.read(65536):
                        seen += data
                        to.write(data)
                    to.close()

                await asyncio.gather(copy(reader, forth, sent), copy(back, writer, bytearray()))

            between = await asyncio.start_server(relay, "127.0.0.1", 0)
            options = ChannelOptions(keepalive_interval_s=0.01, keepalive_timeout_s=5.0, keepalive_gap_s=1000.0)
            channel = Channel("127.0.0.1", between.sockets[0].getsockname()[1], options=options)
            for number in (1, 2):
                calling = asyncio.create_task(channel.unary("/test.Echo/Keep", b"", timeout=DEADLINE_S))
                await wait_until_async(lambda number=number: sent.count(ping) >= number)
                await asyncio.sleep(0.2)  # This is long enough for 20 more pings.
                assert sent.count(ping) == number
                service.kept.pop().reply(b"")
                await calling
            await channel.close()
            between.close()

    run(main())


@pytest.mark.parametrize("loop", [uvloop.new_event_loop, asyncio.new_event_loop], ids=["uvloop", "asyncio"])
def test_the_next_address_is_tried_if_the_first_is_silent(
    loop: Callable[[], asyncio.AbstractEventLoop], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read()
            writer.close()

        nobody = await asyncio.start_server(silent, "127.0.0.1", 0)
        async with serving(EchoService().table) as (_, host, port):
            found = [NumericAddress("127.0.0.1", nobody.sockets[0].getsockname()[1]), NumericAddress(host, port)]

            async def resolve(name: str, _port: int) -> list[NumericAddress]:
                assert name == "cluster.test"
                return list(found)

            monkeypatch.setattr(channel_module, "resolve", resolve)
            channel = Channel("cluster.test", 2379, options=ChannelOptions(connect_timeout_s=20.0))
            assert await channel.unary(UNARY, b"x", timeout=DEADLINE_S) == b"x"
            await channel.close()
        nobody.close()

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(asyncio.wait_for(main(), DEADLINE_S))


def test_a_server_without_an_http2_handshake_is_unavailable() -> None:
    async def main() -> None:
        async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read()
            writer.close()

        server = await asyncio.start_server(silent, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        channel = Channel("127.0.0.1", port, options=ChannelOptions(connect_timeout_s=0.05))
        error = await error_of(channel.unary("/a/b", b"", timeout=DEADLINE_S))
        assert (error.code, error.executed) == (StatusCode.UNAVAILABLE, Execution.NOT_EXECUTED)
        await channel.close()
        server.close()

    run(main())


def test_a_too_many_pings_goaway_doubles_the_keepalive_interval() -> None:
    async def script(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await read_until(reader, b"body")
        writer.write(frames.goaway_frame(1, ErrorCode.ENHANCE_YOUR_CALM, b"too_many_pings"))
        await writer.drain()

    async def main() -> None:
        server, port = await scripted(script)
        channel = Channel("127.0.0.1", port)
        await error_of(channel.unary("/a/b", b"body", timeout=DEADLINE_S))
        assert channel.keepalive_factor == 2
        await channel.close()
        server.close()

    run(main())


def test_closing_the_channel_ends_calls_in_flight() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        call = asyncio.create_task(channel.unary("/test.Echo/Hang", b"", timeout=DEADLINE_S))
        await wait_until_async(lambda: service.started)
        await channel.close()
        assert (await error_of(call)).executed is Execution.UNKNOWN

    with_channel(test)


def test_closing_the_server_lets_calls_finish_and_refuses_new_ones() -> None:
    async def main() -> None:
        service = EchoService()
        server = Server(service.table)
        host, port = await server.start("127.0.0.1", 0)
        channel = Channel(host, port)
        running = asyncio.create_task(channel.unary("/test.Echo/Keep", b"", timeout=DEADLINE_S))
        await wait_until_async(lambda: service.kept)
        closing = asyncio.create_task(server.close(20))
        await wait_until_async(lambda: not channel.connected)
        error = await error_of(channel.unary(UNARY, b"", timeout=DEADLINE_S))
        assert (error.code, error.executed) == (StatusCode.UNAVAILABLE, Execution.NOT_EXECUTED)
        assert not closing.done()
        service.kept[0].reply(b"finished")
        assert await running == b"finished"
        await closing
        assert not server.connections
        await channel.close()

    run(main())


def test_calls_that_exceed_the_shutdown_grace_period_are_cancelled() -> None:
    async def main() -> None:
        service = EchoService()
        server = Server(service.table)
        host, port = await server.start("127.0.0.1", 0)
        channel = Channel(host, port)
        running = asyncio.create_task(channel.unary("/test.Echo/Hang", b"", timeout=DEADLINE_S))
        await wait_until_async(lambda: service.started)
        await server.close(0.01)
        error = await error_of(running)
        assert (error.code, error.executed) == (StatusCode.UNAVAILABLE, Execution.UNKNOWN)
        assert service.cancelled == ["hang"]
        await channel.close()

    run(main())


def test_garbage_on_one_connection_does_not_affect_others() -> None:
    async def test(channel: Channel, service: EchoService, server: Server) -> None:
        await channel.connect(DEADLINE_S)
        hostile = [
            bytes(1000),
            frames.PREFACE + b"\xff" * 1000,
            frames.PREFACE + frames.settings_frame([]) + frames.ping_frame(bytes(8)) * 5000,
            b"GET / HTTP/1.1\r\n\r\n",
            b"",
        ]
        for data in hostile:
            reader, writer = await asyncio.open_connection(channel.host, channel.port)
            writer.write(data)
            if data:
                assert await reader.read(), "an answer says why"
            writer.close()
            assert await channel.unary(UNARY, b"fine", timeout=DEADLINE_S) == b"fine"
        await wait_until_async(lambda: len(server.connections) == 1)

    with_channel(test)


def test_a_silent_client_is_dropped_after_the_handshake_timeout() -> None:
    async def main() -> None:
        async with serving(EchoService().table, Limits(handshake_timeout_s=0.02)) as (server, host, port):
            reader, writer = await asyncio.open_connection(host, port)
            with contextlib.suppress(ConnectionResetError):  # as good as an orderly close
                assert await reader.read() == b""
            writer.close()
            assert not server.connections

    run(main())


def test_connections_beyond_the_limit_are_dropped() -> None:
    async def main() -> None:
        async with serving(EchoService().table, Limits(max_connections=1)) as (_, host, port):
            first, second = Channel(host, port), Channel(host, port)
            await first.connect(DEADLINE_S)
            assert (await error_of(second.connect(DEADLINE_S))).executed is Execution.NOT_EXECUTED
            assert await first.unary(UNARY, b"x", timeout=DEADLINE_S) == b"x"
            await first.close()
            await second.close()

    run(main())
