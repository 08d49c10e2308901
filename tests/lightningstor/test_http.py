"""The gateway's HTTP server, compared with h11 and facing slow clients and ambiguous requests."""

import asyncio
import contextlib
import hashlib
import random
import socket

import h11
import pytest
import uvloop

from plasmacloud.lightningstor.http import body, exchange, server
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.http.message_head import HeadError, encode_head, parse_head
from support.wait import DEADLINE_S

GET = b"GET /last HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
MIB = 1 << 20


class Site:
    """/ignore reads no body, /endless never ends, /broken aborts, and other paths return the hash of the body."""

    def __init__(self):
        self.asked, self.sent, self.ended = [], 0, asyncio.Event()

    async def handle(self, http):
        self.asked.append(http.target)
        if http.target in ("/endless", "/broken"):
            with contextlib.suppress(LookupError):
                await http.answer(Response(200, {"Content-Length": str(1 << 40)}, b"x", self.stream(http.target)))
            return
        digest = hashlib.md5()
        try:
            if http.target != "/ignore":
                http.ask_for_body()
                while piece := await http.body.read():
                    digest.update(piece)
        except (TimeoutError, EOFError, ValueError) as error:
            await http.answer(Response(400, {}, type(error).__name__.encode()))
        else:
            await http.answer(Response(200, {}, digest.hexdigest().encode()))

    async def stream(self, target):
        try:
            while target == "/endless":
                self.sent += 1
                yield bytes(MIB)
            raise LookupError
        finally:
            self.ended.set()


@contextlib.asynccontextmanager
async def connected():
    site, sock = Site(), socket.create_server(("127.0.0.1", 0))

    def refuse(error):
        return Response(400, {}, type(error).__name__.encode())

    async with asyncio.timeout(DEADLINE_S), server.serve_http(sock, site.handle, refuse, None):
        reader, writer = await asyncio.open_connection(*sock.getsockname())
        with contextlib.closing(writer):
            yield site, reader, writer


def talk(*pieces, end=False):
    """Return the status and body of each response until the server closes, and the requests that it handled."""

    async def main():
        async with connected() as (site, reader, writer):
            for piece in pieces:
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(0.001)
            if end:
                writer.write_eof()
            answers = [each.partition(b"\r\n\r\n") for each in (await reader.read()).split(b"HTTP/1.1 ")[1:]]
            return [(int(head[:3]), text.decode()) for head, _, text in answers], site.asked

    return uvloop.run(main())


def ok(data=b""):
    return 200, hashlib.md5(data).hexdigest()


@pytest.fixture
def hasty(monkeypatch):
    monkeypatch.setattr(server, "_LOOK_S", 0.02)
    return lambda module, name: monkeypatch.setattr(module, name, 0.2)


def test_accepted_request_heads_parse_as_in_h11():
    rng, taken = random.Random(1), 0
    bits = [b"\r", b"\n", b"\r\n", b" ", b"\t", b":", b",", b"\0", b"\x0b", b"\xff", b"+", b"1", b"", "\u212a".encode()]
    bits += [b"\r\nContent-Length: 3", b"\r\nTransfer-Encoding: chunked", b"\r\nHost: b", b"\r\nA: c"]
    for _ in range(20_000):
        framing = rng.choice((b"Content-Length: 12", b"Transfer-Encoding: chunked", b"B:"))
        head = bytearray(b"PUT /a?b HTTP/1.1\r\nHost: a\r\n%b\r\nA: b" % framing)
        for _ in range(rng.randrange(1, 3)):
            at = rng.randrange(len(b"PUT /a?b"), len(head) + 1)
            head[at : at + rng.randrange(2)] = rng.choice(bits)
        try:
            ours = parse_head(bytes(head))
        except HeadError:
            continue
        if not ours.target.isascii():  # some clients do not encode their paths
            continue
        oracle = h11.Connection(h11.SERVER)
        oracle.receive_data(bytes(head) + b"\r\n\r\n")
        theirs, taken = oracle.next_event(), taken + 1
        headers = dict(theirs.headers)
        assert (ours.target.encode(), {name.encode() for name in ours.headers}) == (theirs.target, set(headers)), head
        assert ours.length == (None if b"transfer-encoding" in headers else int(headers.get(b"content-length", 0)))
    assert taken > 1000


def test_header_values_are_utf_8_or_latin_1_and_repeated_headers_are_joined():
    head = parse_head("GET http://a:1/é HTTP/1.0\r\nA:  é \r\na:".encode() + "é".encode("latin-1"))
    assert head == ("GET", "/é", {"a": "é,é"}, 0, False)


@pytest.mark.parametrize("value", ["a\nb: c", "a\rb", "a\r\nb: c"])
def test_response_headers_cannot_inject_other_headers(value):
    with pytest.raises(ValueError, match="line break"):
        encode_head(200, {"a": value})


@pytest.mark.parametrize("size", [1, 2, 3, 7, 50, 1000])
def test_pipelined_requests_are_parsed_however_they_are_split(size):
    sent = b"\r\nPUT /a HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\n\r\n\r\n"
    sent += (
        b"PUT /b HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: Chunked\r\n\r\n2;x=y\r\nab\r\n1\r\nc\r\n0\r\nT: u\r\n\r\n"
    )
    sent += b"PUT /ignore HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(GET), GET)
    sent += b"HEAD /c HTTP/1.1\r\nHost: a\r\n\r\n" + GET
    answers, asked = talk(*(sent[at : at + size] for at in range(0, len(sent), size)))
    assert answers == [ok(b"\r\n\r\n"), ok(b"abc"), ok(), (200, ""), ok()]
    assert asked == ["/a", "/b", "/ignore", "/c", "/last"]


def test_a_body_larger_than_the_buffer_is_received_whole():
    data = random.randbytes(9 * MIB)
    assert talk(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(data), data, GET)[0] == [
        ok(data),
        ok(),
    ]


@pytest.mark.parametrize(
    ("rest", "error"),
    [
        (b"Content-Length: 0\r\nContent-Length: 0\r\n\r\n", "HeadError"),
        (b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", "HeadError"),
        (b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", "HeadError"),
        (b"Content-Length : 0\r\n\r\n", "HeadError"),
        (b"A: b\r\n c\r\n\r\n", "HeadError"),
        (b"A: b\n\n", "HeadError"),
        (b"A: b\r\n" * 300 + b"\r\n", "HeadTooLarge"),
        (b"A: " + b"b" * 5 * MIB, "HeadTooLarge"),
        (b"Transfer-Encoding: chunked\r\n\r\n1\r\nab\r\n0\r\n\r\n", "ValueError"),
        (b"Transfer-Encoding: chunked\r\n\r\n0\n\r\n", "ValueError"),
        (b"Transfer-Encoding: chunked\r\n\r\n-1\r\n", "ValueError"),
        (b"Transfer-Encoding: chunked\r\n\r\n0\r\n", "ValueError"),
        (b"Content-Length: 1000\r\n\r\n", "EOFError"),
    ],
    ids=lambda each: each[:40],
)
def test_no_request_is_read_after_ambiguous_framing(rest, error):
    answers, asked = talk(b"PUT /a HTTP/1.1\r\nHost: a\r\n" + rest, GET, end=True)
    assert answers == [(400, error)]
    assert "/last" not in asked


@pytest.mark.parametrize("sent", [b"\x16\x03\x01\x02\x00", b"GET / HTTP/1.1\nHost: a\n\n"])
def test_other_protocols_are_refused_immediately(sent):
    assert talk(sent)[0] == [(400, "HeadError")]


def test_expect_100_continue_is_granted_or_refused():
    head = b"PUT %b HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
    assert talk(head % b"/a", b"ab", GET)[0] == [(100, ""), ok(b"ab"), ok()]
    assert talk(head % b"/ignore", b"ab" + GET) == ([ok()], ["/ignore"])


def test_idle_request_heads_and_bodies_time_out(hasty):
    hasty(body, "IDLE_S")
    assert talk(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\na")[0] == [(400, "TimeoutError")]
    hasty(server, "_IDLE_S")
    assert talk(b"PUT / HTTP/1.1\r\nHo") == ([], [])


def test_a_client_that_does_not_read_is_throttled_and_disconnected(hasty):
    async def main():
        async with connected() as (site, _, writer):
            writer.write(b"GET /endless HTTP/1.1\r\nHost: a\r\n\r\n")
            await site.ended.wait()
            return site.sent

    hasty(exchange, "_TAKEN_S")
    assert uvloop.run(main()) < 64


def test_an_answer_that_breaks_off_ends_its_connection():
    assert talk(b"GET /broken HTTP/1.1\r\nHost: a\r\n\r\n" + GET) == ([(200, "x")], ["/broken"])


def test_the_server_can_stop_during_a_streaming_response():
    async def main():
        async with connected() as (site, reader, writer):
            writer.write(b"GET /endless HTTP/1.1\r\nHost: a\r\n\r\n")
            await reader.readline()
            other = socket.create_connection(writer.get_extra_info("peername"))
        with other:
            return site.ended.is_set()

    assert uvloop.run(main())
