"""The request object passed to API handlers, with parameter and body parsing."""

import asyncio
import contextlib
import gzip
import io
import time
import zlib
from datetime import UTC, datetime
from typing import Final, NamedTuple
from urllib.parse import parse_qs

import msgspec
from aiohttp import web
from aiohttp.http import HttpProcessingError

from plasmacloud.base.shared_budget import SharedBudget
from plasmacloud.client import Client
from plasmacloud.flaredb.errors import BadData, RegionUnavailable
from plasmacloud.flaredb.formats.protobuf import MAX_BYTES
from plasmacloud.flaredb.labels import LabelMatcher
from plasmacloud.flaredb.node.querier import Querier
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.promql.syntax import parse_selectors, read_duration
from plasmacloud.flaredb.records import DEFAULT_TENANT
from plasmacloud.flaredb.sites.write_gate import WriteGate
from plasmacloud.flaredb.storage.commands import Selection

LAST_MS: Final = 2**48
_BODY_S: Final = 60.0
_FORM_BYTES: Final = 1 << 20
_MAX_PARAMETERS: Final = 10_000
_INLINE_BYTES: Final = 8 << 10
"""The most text to parse on the event loop, which also runs Raft."""
_INLINE_SELECTOR_CHARS: Final = 300
"""The same for selectors without regular expressions, which can be slow to compile however short they are."""


class MetricsBackend(NamedTuple):
    """The components that API handlers use."""

    client: Client
    router: RegionRouter
    writer: SampleWriter
    querier: Querier
    gate: WriteGate
    own_alerts: frozenset[bytes] | None = None
    """The names of the platform's alerts, or None if this cluster does not monitor itself."""


class MetricsRequest:
    """One API request. Its methods raise `BadData` for invalid input."""

    def __init__(self, http: web.BaseRequest, backend: MetricsBackend, memory: SharedBudget) -> None:
        self.http, self.backend, self._memory, self.held_bytes = http, backend, memory, 0
        self.tenant = http.headers.get("X-Scope-OrgID", DEFAULT_TENANT)[:100].encode(errors="replace").decode()
        self.now_ms = time.time_ns() // 1_000_000
        self.warnings: list[str] = []
        self.infos: list[str] = []
        self.parameters: dict[str, list[str]] = {}

    def hold(self, size: int) -> None:
        """Charge bytes to the tenant until the request ends, or raise `RegionUnavailable`."""
        if not self._memory.take(self.tenant, size):
            raise RegionUnavailable("the store is overloaded: too many or too large requests are in progress")
        self.held_bytes += size

    async def add_parameters(self, form: bytes) -> None:
        if form.count(b"&") >= _MAX_PARAMETERS:
            raise BadData(f"the request has more than {_MAX_PARAMETERS} parameters")
        text = form.decode(errors="replace")
        fields = parse_qs(text) if len(text) <= _INLINE_BYTES else await asyncio.to_thread(parse_qs, text)
        for name, values in fields.items():
            self.parameters[name] = values + self.parameters.get(name, [])

    async def body(self, most_bytes: int = MAX_BYTES) -> bytes:
        """Read the body, decompressing it if it is gzipped."""
        http, data = self.http, bytearray()
        too_large = BadData(f"the request body exceeds {most_bytes} bytes, before or after decompression")
        if (http.content_length or 0) > most_bytes:
            raise too_large
        if http.headers.get("Expect", "").lower() == "100-continue" and http.transport is not None:
            http.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        try:
            async with asyncio.timeout(_BODY_S):
                while len(data) <= most_bytes and not http.content.at_eof():
                    self.hold(len(piece := await http.content.readany()))
                    data += piece
            if http.headers.get("Content-Encoding") == "gzip" and len(data) <= most_bytes:
                data = bytearray(await asyncio.to_thread(gzip.GzipFile(fileobj=io.BytesIO(data)).read, most_bytes + 1))
                self.hold(len(data))
        except (OSError, EOFError, zlib.error, HttpProcessingError, web.RequestPayloadError) as error:
            raise BadData(f"cannot read the request body: {str(error) or 'timed out'}") from None
        if len(data) > most_bytes:
            raise too_large
        return bytes(data)

    async def read_form(self) -> None:
        """Add the fields of a form-encoded body to the parameters."""
        if self.http.content_type == "application/x-www-form-urlencoded":
            await self.add_parameters(await self.body(_FORM_BYTES))

    def text(self, name: str, default: str | None = None) -> str:
        """Return a parameter, which is required unless there is a default."""
        if name in self.parameters:
            return self.parameters[name][0]
        if default is None:
            raise BadData(f'the parameter "{name}" is missing')
        return default

    def time_ms(self, name: str, default: int | None = None) -> int:
        """Parse a time parameter, given as Unix seconds or in RFC 3339 format."""
        if default is not None and name not in self.parameters:
            return default
        text = self.text(name)
        if text.startswith(("-292273086-", "292277025-")):  # what Go's clients send for no limit
            return 0 if text[0] == "-" else LAST_MS
        with contextlib.suppress(ValueError, OverflowError):
            return max(-LAST_MS, min(LAST_MS, round(float(text) * 1000)))
        with contextlib.suppress(ValueError, OverflowError):
            moment = datetime.fromisoformat(text)
            return round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000)
        raise BadData(f'invalid parameter "{name}": {text[:50]!r} is not a timestamp')

    def duration_ms(self, name: str, default: str | None = None) -> int:
        """Parse a duration parameter, given in seconds or in PromQL syntax."""
        if not (found := read_duration(self.text(name, default), name)):
            raise BadData(f'invalid parameter "{name}": must be at least 1ms')
        return found

    def limit(self, name: str = "limit") -> int | None:
        """Return the maximum number of series, names or groups in the response, or None for no limit."""
        text = self.text(name, "0")
        if not text.isdecimal() or len(text) > 18:
            raise BadData(f'invalid parameter "{name}": must be a non-negative integer')
        return int(text) or None

    async def selection(self, most: int, *, keys_only: bool = False) -> Selection:
        """Build a selection from ``match[]``, ``start`` and ``end``. By default it selects everything."""
        selectors, texts = [list[LabelMatcher]()], self.parameters.get("match[]")
        if texts and sum(map(len, texts)) <= _INLINE_SELECTOR_CHARS and not any("~" in each for each in texts):
            selectors = parse_selectors(texts)
        elif texts:
            selectors = await self.backend.querier.run(self.tenant, lambda _: parse_selectors(texts))
        return Selection(selectors, self.time_ms("start", 0), self.time_ms("end", LAST_MS), most, keys_only)

    def success(self, data: object) -> web.Response:
        """Return a success response in the Prometheus JSON envelope."""
        said = {"status": "success", "data": data}
        said |= {name: texts for name, texts in (("warnings", self.warnings), ("infos", self.infos)) if texts}
        return web.Response(body=msgspec.json.encode(said), content_type="application/json")
