"""Backup sources for the election tables and tenant metrics.

They use the formats of `plasma ha backup` and `plasma flaredb export`.
"""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from plasmacloud.backup.records import Backup
from plasmacloud.base.errors import StorageError
from plasmacloud.base.extras import need_flaredb
from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.election.postgres_connect import connect
from plasmacloud.election.postgres_errors import describe_url, diagnose
from plasmacloud.election.server import backup as tables
from plasmacloud.identity.records import check_name
from plasmacloud.postgres import PostgresServer, find_usable
from plasmacloud.postgres.sessions import SESSION_FAILURES

if TYPE_CHECKING:
    from plasmacloud.flaredb.storage.samples import SampleBatch

_WORK_S: Final = 120.0
_EXPIRY_MARGIN_MS: Final = 300_000
"""Samples that are this close to their expiry could pass it on their way to the server."""


class ElectionSource:
    """Backs up the election tables. The test restore uses a temporary local PostgreSQL server."""

    kind = below = "election"

    def __init__(self, url: str) -> None:
        self._url = url

    async def save(self, client: Client, file: BinaryIO) -> dict[str, Any]:
        try:
            connection = await connect(self._url, name="plasma-backup", timeout_s=5.0, writes=False)
            try:
                content = await asyncio.wait_for(tables.dump(connection), _WORK_S)
            finally:
                connection.terminate()
        except SESSION_FAILURES as error:
            raise diagnose(error, describe_url(self._url)) from error
        file.write(tables.encode(content))
        return {"keys": sum(map(len, content.tables.values()))}

    async def try_restore(self, backup: Backup, file: Path) -> None:
        content = tables.decode(await asyncio.to_thread(file.read_bytes))
        server = PostgresServer(
            "trial", find_usable(), file.with_name("postgres"), free_ports(1)[0], log_path=file.with_name("log")
        )
        try:
            await server.create()
            await server.start()
            connection = await server.connect()
            try:
                async with asyncio.timeout(_WORK_S):
                    await tables.restore(connection, content, operator="backup", reason="test restore", force=False)
                    restored = await tables.dump(connection)
            finally:
                connection.terminate()
        except SESSION_FAILURES as error:
            raise diagnose(error, "the test restore's database") from error
        finally:
            await server.remove()
        if any(restored.elections().get(name, -1) < epoch for name, epoch in content.elections().items()):
            raise StorageError("an election is missing or has a lower epoch after the test restore")


class MetricsSource:
    """Backs up a tenant's metrics. The test restore reads every sample as an import would, but writes nothing."""

    kind = "metrics"

    def __init__(self, tenant: str, tls: TlsFiles | None, token_file: Path | None = None) -> None:
        self.below = f"metrics/{check_name(tenant, 'tenant')}"
        self._where = tenant, tls, token_file

    async def save(self, client: Client, file: BinaryIO) -> dict[str, Any]:
        need_flaredb()
        from plasmacloud.flaredb.remote import own_store
        from plasmacloud.flaredb.sample_files import export_file

        async with await own_store(client, *self._where) as remote:
            return {"keys": await export_file(remote.export([]), file)}

    async def try_restore(self, backup: Backup, file: Path) -> None:
        from plasmacloud.flaredb.sample_files import read_file

        count = await asyncio.to_thread(lambda: sum(len(batch.run.ids) for batch in read_file(file)))
        if count != backup.keys:
            raise StorageError(f"the backup has {count} samples, expected {backup.keys}")

    async def restore(self, client: Client, file: Path, retention_ms: int = 0) -> int:
        """Import the samples of a backup that have not expired since, and return their number. Raises `PlasmaError`."""
        need_flaredb()
        from plasmacloud.flaredb.remote import own_store
        from plasmacloud.flaredb.sample_files import import_batches, read_file

        async with await own_store(client, *self._where) as remote:
            count, refusal = await import_batches(remote, unexpired(read_file(file), retention_ms), lambda _: None)
        if refusal:
            raise StorageError(f"FlareDB refused some samples: {refusal}")
        return count


def unexpired(batches: "Iterator[SampleBatch]", retention_ms: int) -> "Iterator[SampleBatch]":
    """Leave out the samples that a tenant with this retention would refuse."""
    kept_ms = retention_ms - min(_EXPIRY_MARGIN_MS, retention_ms // 10)
    for batch in batches:
        kept = batch.run.take(batch.run.times >= time.time_ns() // 10**6 - kept_ms) if retention_ms else batch.run
        if len(kept.ids):
            yield batch._replace(run=kept)
