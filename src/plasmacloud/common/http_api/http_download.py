"""Downloads a large file over HTTP as a stream, in bounded memory."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final
from urllib.parse import urljoin

import aiohttp

from plasmacloud.common.http_api.address_guard import guarded_socket
from plasmacloud.common.http_api.http_client import client_tls, parse_url, proxy_for
from plasmacloud.common.http_api.http_session import Attempt, HttpFailed, open_session

_REDIRECTS: Final = 5
_IDLE_S: Final = 30.0
_HEADERS: Final = {"accept": "*/*", "user-agent": "plasma"}


class Download:
    """The body of a response. ``size_bytes`` is 0 if the server did not send the length."""

    def __init__(self, attempt: Attempt, response: aiohttp.ClientResponse) -> None:
        self.size_bytes = response.content_length or 0
        self._attempt = attempt
        self._response = response

    async def parts(self) -> AsyncIterator[bytes]:
        """Yield the body in parts. Raises `HttpFailed` if the transfer stalls or ends early."""
        while True:
            async with _unless_idle(self._attempt):
                with self._attempt.translate_errors():
                    part = await self._response.content.readany()
            if not part:
                return
            yield part


@contextlib.asynccontextmanager
async def download(text: str, *, guarded: bool = False) -> AsyncIterator[Download]:
    """Request a URL and follow its redirects, but never from HTTPS to HTTP. Raises `ConfigError` and `HttpFailed`.

    A ``guarded`` download obeys the `address_guard`. It uses no proxy, which would hide the address.
    """
    url = parse_url(text)
    for _ in range(_REDIRECTS):
        attempt = Attempt(url.netloc, None if guarded else proxy_for(url))
        tls = client_tls() if url.secure else None
        connector = aiohttp.TCPConnector(socket_factory=guarded_socket) if guarded else None
        async with open_session(connector) as session, contextlib.AsyncExitStack() as stack:
            async with _unless_idle(attempt):
                response = await stack.enter_async_context(attempt.send(session, "GET", url.target, _HEADERS, tls=tls))
            if response.status in (301, 302, 303, 307, 308) and "location" in response.headers:
                secure, url = url.secure, parse_url(urljoin(url.text, response.headers["location"]))
                if secure and not url.secure:
                    raise HttpFailed(f"{text} redirects to {url.text}, which does not use TLS", sent=True)
                continue
            if response.status != 200:
                raise HttpFailed(f"{url.netloc} answers {response.status} for {url.target}", sent=True)
            yield Download(attempt, response)
            return
    raise HttpFailed(f"{text} has too many redirects", sent=True)


@contextlib.asynccontextmanager
async def _unless_idle(attempt: Attempt) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(_IDLE_S):
            yield
    except TimeoutError:
        raise attempt.failed(f"no data has arrived for {_IDLE_S:.0f} s") from None
