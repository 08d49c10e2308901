"""One HTTP request and its response."""

import asyncio
import time
from collections.abc import AsyncGenerator
from typing import Final, NamedTuple

from plasmacloud.lightningstor.http.body import RequestBody
from plasmacloud.lightningstor.http.message_head import RequestHead, encode_head, http_date
from plasmacloud.lightningstor.http.stream import ClientStream
from plasmacloud.rpc.bulk import Bytes

_TAKEN_S: Final = 300.0
"""How long a client may take to receive each piece of a response."""


class Response(NamedTuple):
    """An HTTP response. If ``rest`` streams more after ``body``, the headers must give the total Content-Length."""

    status: int
    headers: dict[str, str]
    body: Bytes = b""
    rest: AsyncGenerator[Bytes, None] | None = None


class Exchange:
    """One request on a connection. ``answered`` becomes true once the whole response has been sent."""

    def __init__(self, stream: ClientStream, head: RequestHead) -> None:
        self.stream = stream
        self.method, self.target, self.headers, self.length, self.keep_alive = head
        self.body = RequestBody(stream, head.length)
        self.answered = False
        self._preamble: bytes | None = None
        self._waits_to_send = head.headers.get("expect", "").lower() == "100-continue"

    def ask_for_body(self) -> None:
        """Send ``100 Continue`` if the client is waiting for it."""
        if self._waits_to_send:
            self.stream.send([b"HTTP/1.1 100 Continue\r\n\r\n"])
        self._waits_to_send = False

    async def send_heartbeats(self, headers: dict[str, str], preamble: bytes, after_s: float, every_s: float) -> None:
        """After a delay, send status 200 and the start of the body, and then spaces until cancelled.

        From then on, `answer` sends only the rest of its response's body, which must begin with ``preamble``.
        """
        await asyncio.sleep(after_s)
        self.keep_alive = self.keep_alive and self.body.at_eof()
        framing = {"Transfer-Encoding": "chunked"} if self.keep_alive else {"Connection": "close"}
        self._preamble = preamble
        head = encode_head(200, headers | framing | {"Date": http_date(int(time.time()))})
        self.stream.send([head, self._framed(preamble)])
        while True:
            await asyncio.sleep(every_s)
            self.stream.send([self._framed(b" ")])

    def _framed(self, data: bytes) -> bytes:
        return b"%x\r\n%b\r\n" % (len(data), data) if self.keep_alive else data

    async def answer(self, response: Response) -> None:
        """Send the response.

        Errors of the stream or of ``response.rest`` propagate and close the connection, which is the only way to signal
        an error after the status line.
        """
        status, headers, body, rest = response
        if self._preamble is not None:
            self.stream.send([self._framed(bytes(body).removeprefix(self._preamble)) + self._framed(b"")])
            await self.stream.drain(_TAKEN_S)
            self.answered = True
            return
        if self.body.broken or (self._waits_to_send and not self.body.at_eof()):
            self.keep_alive = False  # the start of the next request is unknown
        headers["Date"] = http_date(int(time.time()))
        if "Content-Length" not in headers and status not in (204, 304):
            headers["Content-Length"] = str(len(body))
        if not self.keep_alive:
            headers["Connection"] = "close"
        try:
            head = encode_head(status, headers)
            self.stream.send([head, body] if body and self.method != "HEAD" else [head])
            await self.stream.drain(_TAKEN_S)
            if rest is not None:
                async for piece in rest:
                    self.stream.send([piece])
                    await self.stream.drain(_TAKEN_S)
        finally:
            if rest is not None:
                await rest.aclose()
        self.answered = True
