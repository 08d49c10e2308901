"""The interface of backup sources, and the source that every cluster has: its store."""

from pathlib import Path
from typing import Any, BinaryIO, Final, Protocol, runtime_checkable

from plasmacloud.backup.chunks.manifest import Manifest
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.plasma_command import run_plasma_json
from plasmacloud.backup.records import Backup
from plasmacloud.backup.redaction import redact_snapshot
from plasmacloud.backup.verification import try_restore
from plasmacloud.base.errors import StorageError
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client, ClientError
from plasmacloud.client.transfer.snapshot_file import receive_snapshot
from plasmacloud.control.silence import marked_for_backup

_CHECK_S: Final = 600.0
_CATCH_UP_S: Final = 10.0


@runtime_checkable
class FileVerifier(Protocol):
    """A source whose backups may be single files."""

    async def try_restore(self, backup: Backup, file: Path) -> None:
        """Verify that ``file`` can be fully restored. Its directory may be used as scratch space."""


class BackupSource(FileVerifier, Protocol):
    """Something that is backed up as one file. Methods raise `PlasmaError`.

    ``kind`` is the prefix of its backups' names, and ``below`` their path within a destination.
    """

    kind: str
    below: str

    async def save(self, client: Client, file: BinaryIO) -> dict[str, Any]:
        """Write the data to ``file``, and return extra fields for the `Backup` record."""


@runtime_checkable
class ChunkedSource(Protocol):
    """Something that is backed up incrementally. Methods raise `PlasmaError`."""

    kind: str
    below: str

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        """Store the data and return its manifest."""

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        """Check more than the integrity of the data, which the caller has verified."""


Source = BackupSource | ChunkedSource


class StoreSource:
    """Backs up the store with a snapshot from the first member that can send one, preferring followers."""

    kind, below = "store", ""

    def __init__(self, *, redacts: bool = False) -> None:
        self._redacts = redacts

    def without_secrets(self) -> "StoreSource":
        return StoreSource(redacts=True)

    async def save(self, client: Client, file: BinaryIO) -> dict[str, Any]:
        problem: Exception | None = None
        for endpoint in await _followers_first(client):
            try:
                file.truncate(file.seek(0))
                is_marked = await _receive_marked(client, endpoint, file)
            except (ClientError, StorageError) as error:
                problem = error
                continue
            file.flush()
            found = await run_plasma_json(["chainfire", "snapshot", "status", str(file.name)], _CHECK_S)
            facts = {"endpoint": endpoint, "revision": found["revision"], "keys": found["total_keys"]}
            return facts | {
                "warning": await redact_snapshot(client, file, found["revision"]) if self._redacts else "",
                "identity": f"{(await client.status(endpoint)).header.cluster_id:x}",
                "restores_silent": is_marked,
            }
        assert problem is not None, "a client has at least one endpoint"
        raise problem

    async def try_restore(self, backup: Backup, file: Path) -> None:
        await try_restore(file, backup.size_bytes, backup.revision, file.parent)


async def _receive_marked(client: Client, endpoint: str, file: BinaryIO) -> bool:
    """Download a snapshot, and return whether it restores as a silent store."""

    async def has_caught_up() -> bool:
        return (await client.status(endpoint)).header.revision >= revision

    async with marked_for_backup(client) as revision:
        if not await wait_until(has_caught_up, _CATCH_UP_S):
            raise StorageError(f"the store member at {endpoint} lags too far behind to be backed up")
        await receive_snapshot(client, endpoint, file)
    return bool(revision)


async def _followers_first(client: Client) -> list[str]:
    leads: dict[str, int] = {}
    for endpoint in client.endpoints:
        try:
            leads[endpoint] = int((await client.status(endpoint)).is_leader)
        except ClientError:
            leads[endpoint] = 2
    return sorted(leads, key=lambda endpoint: leads[endpoint])
