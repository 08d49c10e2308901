"""Enforces the quota that covers all buckets of a project.

Buckets commit independently, and the limit may be in another store. Each server therefore reads the project's usage
every few seconds and adds its own writes, so several servers together can overshoot by the uploads of that time.
"""

import contextlib
import time
from dataclasses import dataclass
from typing import Final

import msgspec

from plasmacloud.client import Client, ClientError
from plasmacloud.identity.project_limits import LIMITS, ProjectLimits
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import decode_version

MAX_BUCKETS: Final = 1000
_REFRESH_S: Final = 5.0


@dataclass
class _Account:
    read_at_s: float
    limit_bytes: int | None = None
    used_bytes: int = 0


class ProjectQuotas:
    """One server's view of the projects' bucket quotas. ``main`` is the store that holds the limits."""

    def __init__(self, main: Client, catalog: Catalog) -> None:
        self._main, self._catalog = main, catalog
        self._accounts: dict[str, _Account] = {}

    async def charge(self, project: str, size_bytes: int, replaced: bytes | None = None) -> None:
        """Count an upload against its project's quota, or raise `S3Error`.

        The upload may use the space of the object whose head record has the key ``replaced``.
        """
        if project == DEFAULT_PROJECT or not size_bytes:
            return
        account = await self._account(project)
        head = (await self._catalog.client.get(replaced)).first if replaced and account.limit_bytes else None
        growth_bytes = size_bytes - (decode_version(head.value).size if head else 0)
        if account.limit_bytes is not None and account.used_bytes + growth_bytes > account.limit_bytes:
            problem = f"the buckets of the project {project} have a quota of {account.limit_bytes} bytes"
            raise S3Error("QuotaExceeded", f"{problem} and already hold {account.used_bytes}")
        account.used_bytes += size_bytes

    async def admit_bucket(self, project: str) -> None:
        """Raise `S3Error` if a project with a quota has too many buckets, because empty ones cost it nothing."""
        if project == DEFAULT_PROJECT or (await self._account(project)).limit_bytes is None:
            return
        if sum(bucket.project == project for bucket in await self._catalog.buckets()) >= MAX_BUCKETS:
            raise S3Error("QuotaExceeded", f"the project {project} can have at most {MAX_BUCKETS} buckets")

    async def _account(self, project: str) -> _Account:
        if (account := self._accounts.get(project)) is None:
            account = _Account(read_at_s=time.monotonic())
            await self._refresh(project, account)  # Concurrent uploads must not see it before it has its limit.
            return self._accounts.setdefault(project, account)
        if time.monotonic() - account.read_at_s > _REFRESH_S:
            account.read_at_s = time.monotonic()
            await self._refresh(project, account)
        return account

    async def _refresh(self, project: str, account: _Account) -> None:
        with contextlib.suppress(ClientError, msgspec.MsgspecError):  # During an outage, the last limit applies.
            stored = (await self._main.get(LIMITS + project)).first
            account.limit_bytes = (
                None if stored is None else msgspec.json.decode(stored.value, type=ProjectLimits).bucket_bytes
            )
        if account.limit_bytes is not None:
            names = [bucket.name for bucket in await self._catalog.buckets() if bucket.project == project]
            account.used_bytes = sum([(await self._catalog.usage(name)).size for name in names])
