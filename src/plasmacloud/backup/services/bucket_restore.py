"""Restores the versions that a bucket lacks. It continues after errors, and can be repeated."""

import asyncio
import contextlib
import itertools
import re
from base64 import b64encode
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import parse_qsl
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.chunks.manifest import CHUNK_BYTES, StoredFile
from plasmacloud.backup.chunks.reader import ChunkDamaged, ChunkReader
from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.holds import holding
from plasmacloud.backup.inventory import object_metadata, read_buckets
from plasmacloud.backup.reading import open_chunks
from plasmacloud.backup.restore import choose_for_restore
from plasmacloud.backup.services.outcome import Outcome
from plasmacloud.backup.services.own_s3 import OBJECTS_AT_ONCE, SMALL_BYTES, explain_failure, list_versions, own_s3
from plasmacloud.base.tasks import run_overlapped
from plasmacloud.base.throttling import throttled
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.units import format_size
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.control.cluster_level import require
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.encryption import BY_SERVER
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.restoring import PART_HEADER, SUBRESOURCE, VERSION_HEADER, place_version
from plasmacloud.lightningstor.records import Bucket, Version
from plasmacloud.lightningstor.rules.lifecycle import expiry
from plasmacloud.lightningstor.rules.policies import ARN
from plasmacloud.lightningstor.rules.values import read_time
from plasmacloud.vmc.storage.shared.block_set import pieces

_LOCK: Final = "x-amz-object-lock-"
_LEGACY_PART_BYTES: Final = 1 << 30


class BucketRestore(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The restore of the backup ``name`` of a bucket, or of its newest one. ``new_name`` selects another target."""

    bucket: str
    name: str | None = None
    new_name: str | None = None

    @property
    def target(self) -> str:
        return self.new_name or self.bucket

    async def run(
        self,
        client: Client,
        home: BackupDestination,
        key: bytes | None,
        tls: TlsFiles | None,
        say: Callable[[str], None],
    ) -> dict[str, Any]:
        """Restore the objects as a task, and return the backup's name with the fields of `Outcome`."""
        place, chosen = await choose_for_restore(home, source := f"buckets/{self.bucket}", self.name, say)
        progress = throttled(lambda done_bytes: say(f"{self.target}: {format_size(done_bytes)} so far"))
        async with (
            recording(client, "restore", self.target, "bucket") as task,
            holding(client, place, chosen, f"restore of {self.target}", resumable=True),
            open_chunks(place, chosen, key, source) as reader,
        ):
            outcome = await restore_objects(client, reader, self.target, tls, say, task.tee_bytes(progress))
            task.result = f"restored {outcome.restored} objects from {chosen.name}"
            if outcome.missing:
                task.fail(f"{len(outcome.missing)} objects could not be restored")
        return {"backup": chosen.name, "restored": outcome.restored, "missing": outcome.missing}


async def restore_objects(
    client: Client,
    reader: ChunkReader,
    name: str,
    tls: TlsFiles | None,
    say: Callable[[str], None] = lambda _: None,
    progress: Callable[[int], None] = lambda _: None,
) -> Outcome:
    """Put back the versions that the bucket lacks. Raises `PlasmaError` if the object storage is unavailable.

    A missing bucket is created with its backed-up owner and settings. Existing objects are never overwritten.
    """
    manifest, done_bytes, expired = reader.manifest, 0, 0
    outcome = Outcome(missing={_label(item): f"not in the backup: {why}" for item, why in manifest.unreadable.items()})
    if any(file.encrypted_parts for file in manifest.files.values()):
        await require(client, "ciphertext-backups")
    async with object_metadata(client, tls) as metadata, own_s3(metadata, tls) as s3:
        if (bucket := (await read_buckets(metadata)).get(name)) is None:
            bucket = _renamed(records.decode_bucket(manifest.settings), name)
            await Catalog(metadata, records.OPERATOR).create_bucket(bucket)
        existing, versioned = await list_versions(metadata, name), bool(bucket.versioning)
        key_locks = WeakValueDictionary[str, asyncio.Lock]()

        async def restore(item: str) -> None:
            nonlocal done_bytes, expired
            path, saved = S3Path(name, item.partition("\0")[0]), _version_of(manifest.files[item])
            if place_version(saved, existing.get(path.key, ()), versioned=versioned) is None:
                return
            try:
                async with key_locks.setdefault(path.key, asyncio.Lock()):  # The versions of one key keep their order.
                    await _upload(s3, path, saved, reader, item)
            except ChunkDamaged as error:
                outcome.missing[_label(item)] = str(error)
            except S3Failed as error:
                if error.code != "PreconditionFailed":
                    outcome.missing[_label(item)] = await explain_failure(s3, path, error)
            else:
                outcome.restored += 1
                due = expiry(bucket, path.key, saved) if item == path.key and saved.place else None
                expired += due is not None and due[0] <= records.now_ms()
                progress(done_bytes := done_bytes + saved.size)

        items = sorted(manifest.files, key=lambda item: _order(manifest.files[item]))
        for (_, is_large), run in itertools.groupby(items, lambda item: _kind(manifest.files[item])):
            await run_overlapped(map(restore, run), 1 if is_large else OBJECTS_AT_ONCE)
    if manifest.skipped:
        say(f"{name}: the backup lacks {manifest.skipped} object versions that were encrypted with a client's key")
    if not versioned and any("\0" in item for item in manifest.files):
        say(f"{name} has no versioning, so only the current versions were restored")
    if expired:
        say(f"{name}: its lifecycle rules will expire {expired} restored objects; change the rules to keep them")
    return outcome


async def _upload(s3: S3Client, path: S3Path, saved: Version, reader: ChunkReader, item: str) -> None:
    file, headers = reader.manifest.files[item], {VERSION_HEADER: b64encode(records.pack(saved)).decode()}
    parts, encrypted = file.parts, records.decode_manifest(file.encrypted_parts) if file.encrypted_parts else []
    described = {it.number: headers | {PART_HEADER: b64encode(records.pack(it)).decode()} for it in encrypted}
    if encrypted and parts:
        parts = [(it.number, it.blob.size) for it in encrypted]
    elif not file.record and saved.size > _LEGACY_PART_BYTES:
        parts = list(enumerate((size for _, size in pieces([(0, saved.size)], _LEGACY_PART_BYTES)), 1))
    if not parts:
        data = reader.read(item, None, CHUNK_BYTES)
        await s3.put_stream(path, data, file.size_bytes, described.get(1, headers), **{SUBRESOURCE: ""})
        return
    upload_id, offset = (await s3.ask("POST", path, b"", headers, **{SUBRESOURCE: ""})).decode(), 0
    try:
        for number, size in parts:
            data = reader.read(item, (offset, size), CHUNK_BYTES)
            query = {SUBRESOURCE: upload_id} if encrypted else {"uploadId": upload_id, "partNumber": str(number)}
            await s3.put_stream(path, data, size, described.get(number, {}), **query)
            offset += size
        await s3.ask("PUT", path, b"", headers, **{SUBRESOURCE: upload_id})
    except BaseException:
        with contextlib.suppress(S3Failed):
            await s3.ask("DELETE", path, uploadId=upload_id)
        raise


def _order(file: StoredFile) -> tuple[bool, tuple[int, int]]:
    """Sort current versions first, so that no older one is ever served, and otherwise in the order of the chunks."""
    return bool(_version_of(file).replaced_ms), file.extents[0][2:] if file.extents else (0, 0)


def _kind(file: StoredFile) -> tuple[bool, bool]:
    """Return whether a version is an older one, and whether it is large. Only neighbours of one kind may overlap.

    An older version must not begin while the current one can still fail. Small objects that ran ahead of large ones
    would push the chunks that they share out of the cache, and keep a streaming upload waiting for their downloads.
    """
    return bool(_version_of(file).replaced_ms), file.size_bytes > SMALL_BYTES


def _version_of(file: StoredFile) -> Version:
    """Return an object's metadata. Release 0.3.0 saved only the headers with which to upload it."""
    if file.record:
        return records.decode_version(file.record)
    headers = dict(file.headers)
    until = headers.pop(f"{_LOCK}retain-until-date", "")
    return Version(
        size=file.size_bytes,
        tags=dict(parse_qsl(headers.pop("x-amz-tagging", ""), keep_blank_values=True)),
        lock_mode=headers.pop(f"{_LOCK}mode", ""),
        locked_until_ms=read_time(until, "the retain-until date") if until else 0,
        legal_hold=headers.pop(f"{_LOCK}legal-hold", ""),
        sealed_key=BY_SERVER if headers.pop("x-amz-server-side-encryption", "") else b"",
        headers=headers,
    )


def _renamed(bucket: Bucket, name: str) -> Bucket:
    """Return the bucket under another name, with a policy whose statements still apply to it."""
    settings = dict(bucket.settings)
    if "policy" in settings:
        settings["policy"] = re.sub(
            re.escape(ARN + bucket.name) + r"(?![\w.-])", lambda _: ARN + name, settings["policy"]
        )
    return replace(bucket, name=name, settings=settings)


def _label(item: str) -> str:
    return item.replace("\0", "?versionId=")
