"""Access to the cluster's own object storage, for backups and restores of buckets."""

import contextlib
import secrets
import ssl
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from plasmacloud.backup.destinations import BackupDestination, BucketDestination
from plasmacloud.backup.inventory import object_metadata
from plasmacloud.base.errors import StorageError
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.operations import read_layout
from plasmacloud.lightningstor.rules.policies import CANNED

OBJECTS_AT_ONCE: Final = 64
"""How many small objects are transferred concurrently. The server shares its store requests and syncs among them."""
SMALL_BYTES: Final = 512 << 10
"""Larger objects are transferred one at a time, which bounds the memory."""
_KEY_LEASE_S: Final = 60


async def list_versions(metadata: Client, bucket: str) -> dict[str, list[records.Version]]:
    """Return the versions of each key at one moment, newest first."""
    revision = (await metadata.get(records.BUCKETS + bucket.encode())).header.revision
    versions: dict[str, list[records.Version]] = {}
    for prefix in (records.head_key(bucket), records.older_key(bucket)):
        async for stored in metadata.scan(prefix, prefix=True, revision=revision, page=250):
            key = stored.key.removeprefix(prefix).decode().partition("\0")[0]
            versions.setdefault(key, []).append(records.decode_version(stored.value))
    return versions


async def versions_of_key(metadata: Client, path: S3Path) -> list[records.Version]:
    """Return the versions that one key has now, newest first."""
    head = await metadata.get(records.head_key(*path))
    older = metadata.scan(records.older_key(*path, ""), prefix=True, revision=head.header.revision, page=250)
    return [records.decode_version(stored.value) for stored in (*head.kvs, *[each async for each in older])]


async def is_in_own_storage(client: Client, tls: TlsFiles | None, place: BackupDestination, name: str) -> bool:
    """Return whether a file that was just written to ``place`` has arrived in this cluster. Raises `S3Failed`.

    The endpoint cannot tell, because it may be any name of a load balancer. The ETags are compared because two clusters
    that back up to each other may use the same names.
    """
    if not isinstance(place, BucketDestination):
        return False
    async with place.connected() as (s3, prefix):
        try:
            async with object_metadata(client, tls) as metadata:
                stored = (await metadata.get(records.head_key(*prefix.below(name)))).first
        except ClientError:  # The cluster's object storage is down, so it has not accepted the file.
            return False
        if stored is None:
            return False
        async with s3.open("HEAD", prefix.below(name)) as answer:
            return answer.headers.get("ETag", "").strip('"') == records.decode_version(stored.value).etag


async def explain_failure(s3: S3Client, path: S3Path, error: S3Failed) -> str:
    """Return why a request for one object failed, without its name. Raises `S3Failed` if the whole bucket is down."""
    await s3.ask("HEAD", S3Path(path.bucket))
    return str(error).removeprefix(str(path)).lstrip(": ")


@contextlib.asynccontextmanager
async def own_s3(metadata: Client, tls: TlsFiles | None) -> AsyncIterator[S3Client]:
    """Connect to the cluster's S3 service with an access key that expires when this process ends."""
    key = AccessKey(
        id=f"PL{secrets.token_hex(9).upper()}",
        secret=secrets.token_hex(20),
        user="plasma-backup",
        for_backup=True,
        policies={"readwrite": CANNED["readwrite"]},
    )
    context = ssl.create_default_context() if tls is None else ClientTls(tls, protocols=("http/1.1",)).context
    async with metadata.lease(_KEY_LEASE_S) as lease:
        server = next(iter((await read_layout(metadata)).servers.values()), None)
        if server is None:
            raise StorageError("no S3 server is running", hint="see `plasma s3 status`")
        await metadata.put(records.ACCESS_KEYS + key.id.encode(), msgspec.json.encode(key), lease=lease.id)
        account = S3Account(endpoint=server.url, access_key=key.id, secret_key=key.secret)
        async with S3Client(account, attempts=3, internal=context) as s3:
            yield s3
