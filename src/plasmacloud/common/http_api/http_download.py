"""Large files over HTTP, part by part, so that they fit in no memory and can be given up at any time."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Iterator
from typing import Final
from urllib.parse import urljoin

import h11

from plasmacloud.common.http_api.http_client import HttpFailed, Url, client_tls, parse_url

_REDIRECTS: Final = 5
_READ_BYTES: Final = 1 << 18
_IDLE_S: Final = 30.0


class Download:
    """The body of an answer. ``size_bytes`` 0: the server does not say."""

    def __init__(self, url: Url, reader: asyncio.StreamReader, connection: h11.Connection, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self._url = url
        self._reader = reader
        self._connection = connection

    async def parts(self) -> AsyncIterator[bytes]:
        """Until the end. Raises `HttpFailed` if there is none."""
        with _named(self._url):
            while True:
                event = await _next(self._connection, self._reader)
                if isinstance(event, h11.Data):
                    yield bytes(event.data)
                else:
                    return


@contextlib.asynccontextmanager
async def download(text: str) -> AsyncIterator[Download]:
    """Ask for a URL, and follow where it leads. Raises `ConfigError` and `HttpFailed`."""
    url = parse_url(text)
    for _ in range(_REDIRECTS):
        async with contextlib.AsyncExitStack() as stack:
            with _named(url):
                reader, connection, answer = await _ask(url, stack)
            headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in answer.headers}
            if answer.status_code in (301, 302, 303, 307, 308) and "location" in headers:
                secure, url = url.secure, parse_url(urljoin(url.text, headers["location"]))
                if secure and not url.secure:
                    raise HttpFailed(f"{text} leads to {url.text}, which is not secure", sent=True)
                continue
            if answer.status_code != 200:
                raise HttpFailed(f"{url.netloc} answers {answer.status_code} for {url.target}", sent=True)
            yield Download(url, reader, connection, int(headers.get("content-length", 0)))
            return
    raise HttpFailed(f"{text} leads from one place to the next, and nowhere", sent=True)


async def _ask(url: Url, stack: contextlib.AsyncExitStack) -> tuple[asyncio.StreamReader, h11.Connection, h11.Response]:
    """One connection, which ends with ``stack``."""
    async with asyncio.timeout(_IDLE_S):
        tls = client_tls() if url.secure else None
        reader, writer = await asyncio.open_connection(url.host, url.port, ssl=tls, limit=_READ_BYTES)
    stack.callback(lambda: writer.transport.abort())  # holds the writer: one that is collected closes its connection
    connection = h11.Connection(h11.CLIENT)
    headers = [("host", url.netloc), ("accept", "*/*"), ("connection", "close"), ("user-agent", "plasma")]
    writer.write(connection.send(h11.Request(method="GET", target=url.target, headers=headers)) or b"")
    writer.write(connection.send(h11.EndOfMessage()) or b"")
    while not isinstance(event := await _next(connection, reader), h11.Response):
        pass
    return reader, connection, event


async def _next(connection: h11.Connection, reader: asyncio.StreamReader) -> h11.Event:
    while True:
        event = connection.next_event()
        if event is not h11.NEED_DATA:
            assert isinstance(event, h11.Event)
            return event
        async with asyncio.timeout(_IDLE_S):
            connection.receive_data(await reader.read(_READ_BYTES))


@contextlib.contextmanager
def _named(url: Url) -> Iterator[None]:
    """What goes wrong there, as `HttpFailed`."""
    try:
        yield
    except TimeoutError as error:
        raise HttpFailed(f"{url.netloc}: nothing has come for {_IDLE_S:.0f} s", sent=True) from error
    except ssl.SSLCertVerificationError as error:
        raise HttpFailed(f"{url.netloc}: its certificate is not trusted: {error.verify_message}", sent=False) from error
    except OSError as error:
        raise HttpFailed(f"{url.netloc}: {error.strerror or error}", sent=False) from error
    except h11.RemoteProtocolError as error:
        raise HttpFailed(f"{url.netloc}: the answer is no HTTP, or ends too early: {error}", sent=True) from error
