"""The client of the other site's API. It verifies that site's own CA, and presents a token that can only replicate."""

import asyncio
import contextlib
import functools
import ssl
from collections.abc import AsyncIterator
from typing import Annotated, Final, TypeVar

import msgspec
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidStatus, WebSocketException

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.common.http_api.http_client import fetch, parse_url, trusting
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.vmc.sites.records import SiteError
from plasmacloud.vmc.storage.shared.images.rounds import MAX_FRAME_BYTES

PEER_PATH: Final = "/v1/site/peer"
_ANSWER_S: Final = 5.0
_PING_S: Final = 5.0
_REPLY_S: Final = 600.0
_REMEMBERED_URLS: Final = 10
WILDCARD_HOSTS: Final = ("0.0.0.0", "::")

T = TypeVar("T")


class SiteAddress(msgspec.Struct, frozen=True, kw_only=True):
    """How to call a site. Unless its ``urls`` are ``pinned``, they follow the API servers that it reports."""

    urls: Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=100)]
    pinned: bool = False
    ca: str = ""
    secret: str

    def __repr__(self) -> str:
        return f"SiteAddress({self.urls})"

    def with_reported(self, urls: tuple[str, ...]) -> "SiteAddress":
        """Add the URLs of live servers. Known URLs stay, as any server may return first from an outage."""
        usable = [url for url in urls if self._may_use(url)][:_REMEMBERED_URLS]
        if self.pinned or set(usable) <= set(self.urls):
            return self
        return msgspec.structs.replace(self, urls=tuple(dict.fromkeys((*usable, *self.urls)))[:_REMEMBERED_URLS])

    def _may_use(self, text: str) -> bool:
        """A report must not make this site send its secret without TLS."""
        try:
            url = parse_url(text)
        except ConfigError:
            return False
        return url.host not in WILDCARD_HOSTS and (url.secure or not all(parse_url(it).secure for it in self.urls))


class Peer:
    """The other site. Methods raise `SiteError`."""

    def __init__(self, address: SiteAddress) -> None:
        self.address = address
        self._urls = [parse_url(url) for url in address.urls]  # The one that has answered last comes first.
        self._headers = {"authorization": f"Bearer {address.secret}"}

    @functools.cached_property
    def _tls(self) -> ssl.SSLContext:
        with reported_as(SiteError, "the CA certificate of the other site is invalid", ssl.SSLError, TypeError):
            return trusting(self.address.ca)

    async def request(self, method: str, kind: type[T], body: object = None, query: str = "") -> T:
        data, problem = None if body is None else msgspec.json.encode(body), ""
        for _ in range(len(self._urls)):
            url = self._urls[0].below(PEER_PATH + query)
            try:
                answer = await fetch(method, url, body=data, headers=self._headers, timeout_s=_ANSWER_S, tls=self._tls)
                if answer.status == 200:
                    return msgspec.json.decode(answer.body, type=kind)
                problem = _refusal(answer.status, answer.body)
            except (HttpFailed, msgspec.MsgspecError) as error:
                problem = problem or f"the other site does not answer: {error}"
            self._urls.append(self._urls.pop(0))
        raise SiteError(problem)

    @contextlib.asynccontextmanager
    async def open_disk(self, uuid: str) -> AsyncIterator["PeerChannel"]:
        url = self._urls[0].below(f"{PEER_PATH}/disks/{uuid}")
        try:
            async with connect(
                "ws" + url.text.removeprefix("http"),
                ssl=self._tls if url.secure else None,
                additional_headers=self._headers,
                compression=None,
                proxy=None,
                open_timeout=2 * _ANSWER_S,
                ping_interval=_PING_S,
                ping_timeout=3 * _PING_S,
                close_timeout=0.2,
                max_size=MAX_FRAME_BYTES,
                max_queue=64,
            ) as socket:
                yield PeerChannel(socket)
        except InvalidStatus as error:
            raise SiteError(_refusal(error.response.status_code, bytes(error.response.body or b""))) from None
        except (OSError, WebSocketException) as error:
            raise SiteError(f"the connection to {url.netloc} has failed: {str(error) or 'no answer'}") from error


class PeerChannel:
    """A `Channel` to a disk at the other site."""

    def __init__(self, socket: ClientConnection) -> None:
        self._socket = socket

    async def send(self, frame: bytes) -> None:
        await self._socket.send(frame)

    async def receive(self) -> bytes:
        async with asyncio.timeout(_REPLY_S):
            return await self._socket.recv(decode=False)


def _refusal(status: int, body: bytes) -> str:
    try:
        return f"the other site refuses: {msgspec.json.decode(body, type=dict)['detail']}"
    except (msgspec.MsgspecError, KeyError):
        return f"the other site answers with status {status}"
