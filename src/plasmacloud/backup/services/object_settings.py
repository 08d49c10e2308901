"""Backups of the access keys, buckets and webhooks in a separate metadata store, which the store's backup lacks."""

from typing import Final

import msgspec

from plasmacloud.backup.chunks.manifest import Manifest
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.chunks.writer import ChunkWriter
from plasmacloud.backup.inventory import object_metadata
from plasmacloud.backup.redaction import SEALED_RECORDS, redact_record, seal_record
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, missing, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.entries import SETTINGS
from plasmacloud.lightningstor.metadata.limits import check_hold
from plasmacloud.lightningstor.metadata.settings import write_settings

OBJECT_SETTINGS: Final = "objects/settings"


class ObjectSettingsSource:
    """Backs up the settings of the object storage."""

    kind, below = "bucket", OBJECT_SETTINGS

    def __init__(self, tls: TlsFiles | None, *, redacts: bool = False) -> None:
        self._tls, self._redacts = tls, redacts

    def without_secrets(self) -> "ObjectSettingsSource":
        return ObjectSettingsSource(self._tls, redacts=True)

    async def save_chunks(self, client: Client, writer: ChunkWriter) -> Manifest:
        async with object_metadata(client, self._tls) as metadata:
            check_hold(records.decode_state((await metadata.get(records.CATALOG)).first))
            stored = [each for prefix in SETTINGS async for each in metadata.scan(prefix, prefix=True, page=50)]
        saved = {
            it.key: redact_record(it.key, it.value) if self._redacts else it.value for it in stored if not it.lease
        }
        for each in (it for it in stored if self._redacts and not it.lease):
            if sealed := await seal_record(client, each.key, each.value):
                saved[sealed[0]] = sealed[1]
        settings = msgspec.json.encode([(key, value) for key, value in saved.items() if value is not None])
        return await writer.finish(Manifest(source=self.below, settings=settings), {})

    async def try_use(self, client: Client, reader: ChunkReader) -> None:
        """Do nothing: the records are only their bytes."""


async def restore_object_settings(client: Client, metadata: Client, manifest: Manifest) -> list[str]:
    """Write the backed-up records that the store lacks, and return the backed-up buckets. Raises `PlasmaError`."""
    saved = msgspec.json.decode(manifest.settings, type=list[tuple[bytes, bytes]])
    for key, value in saved:
        if key.startswith(SEALED_RECORDS.encode()):
            await client.put(key, value)
            continue
        record = as_restored(value) if key.startswith(records.BUCKETS) else value
        await write_settings(metadata, [missing(key)], [put(key, record)])
    return [records.decode_bucket(value).name for key, value in saved if key.startswith(records.BUCKETS)]


def as_restored(record: bytes) -> bytes:
    """Return the record of a bucket whose objects were lost. Its replication is held, because the replica is newer."""
    bucket = records.decode_bucket(record)
    remote = bucket.remote and msgspec.structs.replace(bucket.remote, seeded=True, restored=True)
    return rewrite(record, msgspec.structs.replace(bucket, remote=remote))
