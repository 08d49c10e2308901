"""The client of a forwarding destination, which is FlareDB, Prometheus, or a receiver that can only be written to."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

import aiohttp
import msgspec
import yaml

from plasmacloud.flaredb.errors import BadData, TooManySamples
from plasmacloud.flaredb.formats import protobuf
from plasmacloud.flaredb.formats.remote_write import MAX_SAMPLES, read_remote_write, with_histograms
from plasmacloud.flaredb.labels import NAME, LabelMatcher, make_key, read_key
from plasmacloud.flaredb.records import RemoteAccount
from plasmacloud.flaredb.remote import PROTOCOL_HEADERS, WRITE, MetricsRemote
from plasmacloud.flaredb.sites.roles import TERM_HEADER, SiteInfo, Term
from plasmacloud.flaredb.sites.state import Refusal, Sentinel
from plasmacloud.flaredb.storage.samples import SampleBatch, SeriesSet, union

T = TypeVar("T")
_TIMEOUT: Final = aiohttp.ClientTimeout(30, sock_connect=10)
_IDENTIFY_EVERY_S: Final = 60.0
_REASON_CHARACTERS: Final = 300


class Destination(MetricsRemote):
    """After `identify`, ``site`` is set for FlareDB, and ``external_labels`` for Prometheus.

    No method retries, because a destination that has failed may have lost its data and must be identified again.
    """

    def __init__(self, account: RemoteAccount) -> None:
        super().__init__(account, external=True)
        self.account = account
        self.site: SiteInfo | None = None
        self.external_labels: dict[str, str] | None = None
        self._identified_until_s = 0.0
        self._computing = asyncio.Lock()

    @property
    def is_prometheus(self) -> bool:
        return self.external_labels is not None

    async def identify(self) -> None:
        """Find out what the destination is. FlareDB is asked each time, and anything else once a minute."""
        if WRITE not in self._url or (self.site is None and time.monotonic() < self._identified_until_s):
            return
        self.site = self.external_labels = None
        with contextlib.suppress(msgspec.MsgspecError):
            self.site = msgspec.json.decode(await self._get("site"), type=SiteInfo)
            return
        with contextlib.suppress(msgspec.MsgspecError, yaml.YAMLError, LookupError, TypeError, AttributeError):
            config = yaml.load(msgspec.json.decode(await self._get("status/config"))["data"]["yaml"], yaml.BaseLoader)
            labels = msgspec.convert(config["global"].get("external_labels", {}), dict[str, str])
            if await self._get("query?query=1"):  # Prometheus in agent mode cannot be read.
                self.external_labels = labels
        self._identified_until_s = time.monotonic() + _IDENTIFY_EVERY_S

    async def send(self, samples: SeriesSet, term: Term) -> Refusal | None:
        """Send one request, and return what was refused permanently. Other failures raise `MetricsError`."""
        body = await self._compute(lambda: protobuf.snap(protobuf.write_series(samples)))
        headers = PROTOCOL_HEADERS | {TERM_HEADER: f"{term.epoch}/{term.primary}"}
        async with self._request("POST", self._url, data=body, headers=headers, timeout=_TIMEOUT) as answer:
            try:
                await self._check(answer)
            except BadData as error:
                written = sum(
                    int(answer.headers.get(f"X-Prometheus-Remote-Write-{kind}-Written", 0)) if self.site else 0
                    for kind in ("Samples", "Histograms")
                )
                return Refusal(
                    reason=str(error)[:_REASON_CHARACTERS],
                    samples=len(samples.times) - written,
                    first_ms=int(samples.times.min()),
                    last_ms=int(samples.times.max()),
                    exact=self.site is not None or self.is_prometheus,
                )
        return None

    async def read(self, selectors: Sequence[Sequence[LabelMatcher]], start: int, end: int) -> SeriesSet:
        """Read from Prometheus, in the form of `as_read`. Raises `TooManySamples` if the answer is too large."""
        queries = [selector or [LabelMatcher(NAME, "!=", "")] for selector in selectors]
        body = await self._compute(lambda: protobuf.snap(protobuf.write_queries(queries, start, end)))
        try:
            async with self._post(self._url.replace(WRITE, "/api/v1/read"), data=body, headers=PROTOCOL_HEADERS) as got:
                results = await _bounded_body(got)
            return await self._compute(lambda: _decode_results(results))
        except BadData as error:
            if "exceed" in str(error):  # Both Prometheus' sample limit and the decoder's limits use this word.
                raise TooManySamples(MAX_SAMPLES) from error
            raise

    async def read_series(self, keys: Sequence[bytes], start: int, end: int) -> SeriesSet:
        """Read at least these series. Prometheus takes a matcher for an external label to mean that it is absent."""
        external = (self.external_labels or {}).items()
        selectors = [
            [LabelMatcher(name, "=", value) for name, value in read_key(key).items() if (name, value) not in external]
            for key in keys
        ]
        return await self.read(selectors, start, end)

    async def has(self, sentinel: Sentinel) -> bool:
        stored = await self.read_series([sentinel.key], sentinel.at_ms, sentinel.at_ms)
        return self._key_as_read(sentinel.key) in (key for key, _, _ in stored.each())

    def as_read(self, samples: SeriesSet) -> SeriesSet:
        """Add Prometheus' external labels, and blank the native histograms, which it stores in another layout."""
        return samples._replace(
            keys=[*map(self._key_as_read, samples.keys)], histograms=[b""] * len(samples.histograms)
        )

    async def _compute(self, work: Callable[[], T]) -> T:
        """Run Python code in one thread at a time. More threads would only keep the GIL from the event loop."""
        async with self._computing:
            return await asyncio.to_thread(work)

    def _key_as_read(self, key: bytes) -> bytes:
        return make_key(self.external_labels | read_key(key)) if self.external_labels else key

    async def _get(self, what: str) -> bytes:
        """Return the body of ``/api/v1/WHAT``, or nothing if the destination does not offer it to this account."""
        async with self._request("GET", self._url.replace(WRITE, f"/api/v1/{what}"), timeout=_TIMEOUT) as answer:
            if answer.status in (429, 502, 503, 504):
                await self._check(answer)
            return await _bounded_body(answer) if answer.status == 200 else b""


async def _bounded_body(answer: aiohttp.ClientResponse) -> bytes:
    body = bytearray()
    async for chunk in answer.content.iter_any():
        body += chunk
        if len(body) > protobuf.MAX_BYTES:
            raise TooManySamples(MAX_SAMPLES)
    return bytes(body)


def _decode_results(body: bytes) -> SeriesSet:
    """Decode a ReadResponse. Each of its results has the format of a WriteRequest, and so has their concatenation."""
    results = b"".join(value for tag, value in protobuf.read_fields(bytes(protobuf.unsnap(body))) if tag == 0x0A)
    keys, run = with_histograms(read_remote_write(results, second=False)).batch
    samples = union([SampleBatch([keys[at] for at in range(len(keys))], run)], last_wins=True)
    return samples._replace(histograms=[b""] * len(samples.histograms))
