"""Delivery of alerts to Alertmanager or a webhook. Each receiver has a queue, so a dead one delays nothing else."""

import asyncio
import itertools
import re
from datetime import UTC, datetime
from typing import Final

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import backoff_s
from plasmacloud.common.http_api.http_client import Url, client_tls, fetch
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.flaredb.labels import read_key
from plasmacloud.flaredb.records import DEFAULT_TENANT
from plasmacloud.flaredb.rules.alerts import Notice

_BATCH: Final = 500
_MAX_QUEUED: Final = 1_000_000
"""The maximum number of notices that wait for one tenant and receiver."""
_TIMEOUT_S: Final = 10.0
_MAX_PAUSE_S: Final = 5.0
_RESERVED: Final = re.compile(r"(?:exported_)*tenant")

log = get_logger("flaredb")


class AlertQueue:
    """The notices for one receiver. A newer notice replaces a waiting one for the same alert, and tenants take turns.

    ``problems`` has the reason for each tenant whose last delivery failed.
    """

    def __init__(self, url: Url) -> None:
        self.url = url
        self.sent = self.dropped = 0
        self.problems: dict[str, str] = {}
        self._waiting: dict[str, dict[bytes, Notice]] = {}
        self._filled = asyncio.Event()
        self._tls = client_tls() if url.secure else None

    def __len__(self) -> int:
        return sum(map(len, self._waiting.values()))

    def add(self, tenant: str, notices: list[Notice]) -> None:
        """Queue notices. If there are too many, the oldest are dropped."""
        if notices:
            waiting = self._waiting.setdefault(tenant, {})
            waiting.update((each.key, each) for each in notices)
            for key in [*itertools.islice(waiting, max(0, len(waiting) - _MAX_QUEUED))]:
                del waiting[key]
                self.dropped += 1
            self._filled.set()

    async def run(self) -> None:
        """Deliver notices until cancelled. Failed requests are repeated, unless the receiver rejects their content."""
        failures = 0
        while True:
            await self._filled.wait()
            delivered = [await self._deliver(tenant) for tenant in [*self._waiting]]
            if not self._waiting:
                self._filled.clear()
            failures = 0 if any(delivered) else failures + 1
            await asyncio.sleep(backoff_s(failures - 1, 0.25, _MAX_PAUSE_S) if failures else 0)

    async def _deliver(self, tenant: str) -> bool:
        waiting = self._waiting[tenant]
        batch = [*itertools.islice(waiting.values(), _BATCH)]
        try:
            headers, body = {"x-scope-orgid": tenant}, msgspec.json.encode([_alert(tenant, each) for each in batch])
            answer = await fetch(
                "POST", self.url, body=body, headers=headers, timeout_s=_TIMEOUT_S, tls=self._tls, external=True
            )
            status, problem = (
                answer.status,
                f"HTTP status {answer.status}: {answer.body[:200].decode(errors='replace').strip()}",
            )
        except HttpFailed as error:
            status, problem = 0, str(error)
        if 200 <= status < 300:
            self.sent += len(batch)
            self.problems.pop(tenant, None)
        else:
            if tenant not in self.problems:
                log.warning("could not deliver alerts to the receiver", receiver=self.url.netloc, problem=problem)
            self.problems[tenant] = problem
            if status not in (400, 413, 422):
                return False
            self.dropped += len(batch)
        for notice in batch:
            if waiting.get(notice.key) is notice:
                del waiting[notice.key]
        if not waiting:
            del self._waiting[tenant]
        return True


def receiver_labels(tenant: str, labels: dict[str, str]) -> dict[str, str]:
    """Add the tenant to an alert's labels, because Alertmanager ignores the tenant's header.

    An alert's own label of that name gets a prefix, as in a Prometheus scrape. No two alerts get the same labels.
    """
    renamed = {f"exported_{name}" if _RESERVED.fullmatch(name) else name: value for name, value in labels.items()}
    return renamed if tenant == DEFAULT_TENANT else renamed | {"tenant": tenant}


def _alert(tenant: str, notice: Notice) -> dict[str, object]:
    starts, ends = (datetime.fromtimestamp(each / 1000, UTC) for each in (notice.starts_ms, notice.ends_ms))
    labels = receiver_labels(tenant, read_key(notice.key))
    return {"labels": labels, "annotations": notice.annotations, "startsAt": starts, "endsAt": ends}
