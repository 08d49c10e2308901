"""The operator's comparison and failback of a tenant, which read the samples of both sites."""

import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.flaredb.labels import LabelMatcher
from plasmacloud.flaredb.promql.syntax import matchers_of, parse
from plasmacloud.flaredb.remote import MetricsRemote, own_store
from plasmacloud.flaredb.sites.comparison import Comparer, Comparison, comparable
from plasmacloud.flaredb.sites.destination import Destination
from plasmacloud.flaredb.sites.promotion import account_of, flush
from plasmacloud.flaredb.sites.roles import Role
from plasmacloud.flaredb.sites.state import Link, read_link
from plasmacloud.flaredb.sites.switchover import Switchover

_FLUSH_S: Final = 30.0


class BothSites(NamedTuple):
    """The series of a forwarded tenant that ``match`` selects. Methods raise `PlasmaError`."""

    client: Client
    name: str
    match: Sequence[str]
    tls: TlsFiles | None
    token_file: Path | None

    async def compare(self, start_ms: int | None, end_ms: int | None, progress: Callable[[str], None]) -> Comparison:
        """Compare every sample, and check any differences again once the samples in transit have arrived."""
        selectors = self._selectors()
        async with self._connected() as (link, local, destination):
            comparer, now_ms = Comparer(local, destination, progress), time.time_ns() // 1_000_000
            selection = comparable(link.tenant, destination, selectors, now_ms, now_ms if end_ms is None else end_ms)
            if start_ms is not None:
                selection = replace(selection, start=start_ms)
            if selection.start > selection.end:
                start = datetime.fromtimestamp(selection.start / 1000, UTC)
                raise ConfigError(f"the range ends before its start, which is {start:%Y-%m-%dT%H:%M:%SZ}")
            result = await comparer.run(selection)
            if not result.equal and link.role is Role.PRIMARY and not link.state.error:
                progress("waiting for the samples in transit")
                if await flush(self.client, self.name, _FLUSH_S):
                    return await comparer.run()
            return result

    async def fail_back(
        self, wait_s: float, progress: Callable[[str], None], *, keep_extra: bool, stopped: Sequence[str] = ()
    ) -> str:
        """Make the other site the primary, and return its URL."""
        selectors = self._selectors()
        async with self._connected() as (link, local, destination):
            await Switchover(self.client, link, destination, wait_s, progress, stopped).run(
                local, selectors, keep_extra=keep_extra
            )
            return destination.account.url

    def _selectors(self) -> list[list[LabelMatcher]]:
        return [matchers_of(parse(text)) for text in self.match]

    @contextlib.asynccontextmanager
    async def _connected(self) -> AsyncIterator[tuple[Link, MetricsRemote, Destination]]:
        link = await read_link(self.client, self.name)
        async with (
            await own_store(self.client, self.name, self.tls, self.token_file) as local,
            Destination(account_of(link)) as other,
        ):
            await other.identify()
            yield link, local, other
