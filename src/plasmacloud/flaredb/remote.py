"""An HTTP client for FlareDB, or for any Prometheus remote write endpoint."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

import aiohttp
import msgspec

from plasmacloud.base.loop_socket import new_loop_socket
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.http_api.http_client import parse_url, proxy_for, trusting
from plasmacloud.common.http_api.token_file import read_token
from plasmacloud.flaredb.errors import BadData, MetricsError, RegionUnavailable
from plasmacloud.flaredb.formats.protobuf import snap, write_series
from plasmacloud.flaredb.operations import read_map
from plasmacloud.flaredb.records import RemoteAccount
from plasmacloud.flaredb.storage.samples import SeriesSet

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")
WRITE: Final = "/api/v1/write"
Parameters = Sequence[tuple[str, str]]
_SAMPLES: Final = 20_000
_BYTES: Final = 4 << 20
_SERIES: Final = 2000
_PAUSES_S: Final = (0.25, 0.5, 1, 2, 4)
PROTOCOL_HEADERS: Final = {
    "Content-Type": "application/x-protobuf",
    "Content-Encoding": "snappy",
    "X-Prometheus-Remote-Write-Version": "0.1.0",
}


class MetricsRemote:
    """An HTTP client to use with ``async with``.

    Failures raise `MetricsError`, and `BadData` in particular if the server permanently rejects a request. An
    ``external`` server is outside the cluster, and is reached through the environment's proxy.
    """

    def __init__(self, account: RemoteAccount, tls: ssl.SSLContext | None = None, *, external: bool = False) -> None:
        self._url = account.url
        self._proxy = proxy_for(parse_url(account.url)) if external else None
        headers = {"X-Scope-OrgID": account.tenant} | (
            {"Authorization": account.authorization} if account.authorization else {}
        )
        trust = tls or (trusting(account.ca) if parse_url(account.url).secure else True)
        timeout = aiohttp.ClientTimeout(sock_connect=10, sock_read=300)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=trust, socket_factory=new_loop_socket), headers=headers, timeout=timeout
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        await self._session.close()

    async def write(self, samples: SeriesSet) -> None:
        """Send one remote write request, retrying temporary failures for several seconds."""
        body = await asyncio.to_thread(lambda: snap(write_series(samples)))
        for pause_s in (*_PAUSES_S, 0):
            try:
                async with self._post(
                    self._url, data=body, headers=PROTOCOL_HEADERS, timeout=aiohttp.ClientTimeout(30)
                ):
                    return
            except RegionUnavailable:
                if not pause_s:
                    raise
            await asyncio.sleep(pause_s)

    async def ask(self, what: str, parameters: Parameters) -> Any:
        """POST to ``/api/v1/WHAT`` and return the decoded JSON response."""
        async with self._post(self._url.replace(WRITE, f"/api/v1/{what}"), data=parameters) as answer:
            return msgspec.json.decode(await answer.read() or b"null")

    async def call(self, what: str, request: object, answer_type: type[T]) -> T:
        """POST MessagePack to ``/api/v1/WHAT`` and return the decoded response."""
        url = self._url.replace(WRITE, f"/api/v1/{what}")
        async with self._post(url, data=msgspec.msgpack.encode(request)) as answer:
            return msgspec.msgpack.decode(await answer.read(), type=answer_type)

    async def export(self, parameters: Parameters) -> AsyncIterator["pa.Table"]:
        """Yield the exported samples as Arrow tables. A truncated export raises an error."""
        import pyarrow as pa

        async with self._post(self._url.replace(WRITE, "/api/v1/export"), data=parameters) as answer:
            while length := int.from_bytes(await answer.content.readexactly(4)):
                yield pa.ipc.open_stream(await answer.content.readexactly(length)).read_all()

    @contextlib.asynccontextmanager
    async def _post(self, url: str, **options: Any) -> AsyncIterator[aiohttp.ClientResponse]:
        async with self._request("POST", url, **options) as answer:
            await self._check(answer)
            yield answer

    async def _check(self, answer: aiohttp.ClientResponse) -> None:
        if (status := answer.status) >= 300:
            message = (await answer.content.read(4000)).decode(errors="replace").strip()
            with contextlib.suppress(msgspec.MsgspecError, KeyError, TypeError):
                message = msgspec.json.decode(message)["error"]
            kind = BadData if status in (400, 409) else RegionUnavailable if status >= 429 else MetricsError
            raise kind(message or f"{answer.url} returned HTTP status {status}")

    @contextlib.asynccontextmanager
    async def _request(self, method: str, url: str, **options: Any) -> AsyncIterator[aiohttp.ClientResponse]:
        try:
            async with self._session.request(
                method, url, allow_redirects=False, proxy=self._proxy, **options
            ) as answer:
                yield answer
        except (aiohttp.ClientError, TimeoutError, EOFError, msgspec.MsgspecError) as error:
            raise RegionUnavailable(f"{url}: {str(error) or 'timed out'}") from error


async def own_store(
    client: Client, tenant: str, files: TlsFiles | None, token_file: Path | None = None, url: str | None = None
) -> MetricsRemote:
    """Return a client for the store at ``url``, or for one registered in ChainFire. ``files`` are its TLS files."""
    url = url or next((store.url for store in (await read_map(client)).stores.values()), None)
    if url is None:
        raise RegionUnavailable("no FlareDB store is running", hint="start one; see: plasma flaredb serve --help")
    account = RemoteAccount(url.rstrip("/") + WRITE, tenant, f"Bearer {read_token(token_file)}" if token_file else "")
    return MetricsRemote(account, None if files is None else ClientTls(files, protocols=("http/1.1",)).context)


def split_into_requests(page: SeriesSet) -> Iterator[SeriesSet]:
    """Split series into requests that are small enough for any receiver."""
    keys, offsets, times, values, histograms = page
    start, size = 0, min(_SAMPLES, _BYTES // max([1, *map(len, histograms)]))
    while start < len(times):
        first = int(offsets.searchsorted(start, "right")) - 1
        bounds = offsets[first : first + _SERIES + 1].clip(start, start + size)
        end = int(bounds[-1])
        yield SeriesSet(keys[first : first + _SERIES], bounds - start, times[start:end], values[start:end], histograms)
        start = end
