"""Compression as negotiated: what grpcio sends and understands, and the frames in between."""

import asyncio
import gzip
import zlib

import grpc
import pytest
from rpc_harness import EchoService, Wire, data_of, headers, on_wire, run, serving, status

from plasmacloud.rpc.grpc_framing import PREFIX, answer_encoding
from plasmacloud.rpc.h2 import frames
from plasmacloud.rpc.h2.frames import HEADERS
from plasmacloud.rpc.status import StatusCode
from support.wait import DEADLINE_S

TEXT = b"a compressible text, " * 500
PACK = {b"gzip": gzip.compress, b"deflate": zlib.compress}
UNPACK = {b"gzip": gzip.decompress, b"deflate": zlib.decompress}


def test_replies_use_the_request_encoding_only_if_the_client_accepts_it() -> None:
    assert answer_encoding(b"gzip", b"identity, deflate, gzip") == b"gzip"
    assert answer_encoding(b"deflate", b"deflate") == b"deflate"
    assert answer_encoding(b"gzip", b"identity") is None
    assert answer_encoding(b"identity", b"gzip,deflate") is None
    assert answer_encoding(b"br", b"br") is None


@pytest.mark.parametrize("encoding", [b"gzip", b"deflate"])
@pytest.mark.parametrize("path", ["/test.Echo/Unary", "/test.Echo/Async", "/test.Echo/Bidi"])
def test_large_replies_are_compressed_and_small_ones_are_not(encoding: bytes, path: str) -> None:
    async def test(wire: Wire, service: EchoService) -> None:
        packed = PACK[encoding](TEXT)
        negotiated = ((b"grpc-encoding", encoding), (b"grpc-accept-encoding", b"identity," + encoding))
        body = PREFIX.pack(1, len(packed)) + packed
        wire.connection.data_received(headers(1, path, *negotiated) + frames.data_frame(1, body, end_stream=True))
        found = await wire.settle()
        first = next(frame for frame in found if frame.kind == HEADERS)
        assert wire.fields(first)["grpc-encoding"] == encoding.decode()
        answer = data_of(found)
        flag, length = PREFIX.unpack_from(answer)
        assert (flag, length) == (1, len(answer) - 5)
        assert UNPACK[encoding](answer[5:]) == TEXT
        small = PREFIX.pack(0, 2) + b"hi"
        wire.connection.data_received(headers(3, path, *negotiated) + frames.data_frame(3, small, end_stream=True))
        assert data_of(await wire.settle()) == small, "not worth it"

    on_wire(test)


def test_an_unknown_encoding_is_refused_with_the_accepted_encodings() -> None:
    async def test(wire: Wire, service: EchoService) -> None:
        data = headers(1, "/test.Echo/Unary", (b"grpc-encoding", b"snappy"))
        found = wire.send(data, frames.data_frame(1, PREFIX.pack(1, 1) + b"x", end_stream=True))
        ending = wire.fields(found[-1])
        assert (ending["grpc-status"], ending["grpc-accept-encoding"]) == ("12", "identity,deflate,gzip")

        plain = frames.data_frame(3, PREFIX.pack(0, 1) + b"x", end_stream=True)
        found = wire.send(headers(3, "/test.Echo/Unary", (b"grpc-encoding", b"snappy")), plain)
        assert status(wire, found, 3) is StatusCode.OK, "nothing was compressed"

    on_wire(test)


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
def test_compression_works_in_both_directions_with_grpcio(compression: grpc.Compression) -> None:
    def session(port: int) -> None:
        with grpc.insecure_channel(f"127.0.0.1:{port}", compression=compression) as channel:
            assert channel.unary_unary("/test.Echo/Unary")(TEXT, timeout=DEADLINE_S) == TEXT
            bodies = [TEXT, b"", b"short", TEXT * 3]
            assert list(channel.stream_stream("/test.Echo/Bidi")(iter(bodies), timeout=DEADLINE_S)) == bodies

    async def main() -> None:
        async with serving(EchoService().table) as (server, _, port):
            await asyncio.to_thread(session, port)
            totals = server.totals()
            assert totals.bytes_received < 5 * len(TEXT)
            assert totals.bytes_sent < len(TEXT), "the answers were compressed, too"

    run(main())
