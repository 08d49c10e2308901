"""Users, keys, buckets and quotas of a Ceph RADOS Gateway, via its Admin Ops API. Failures raise `PlasmaError`."""

import contextlib
import secrets
from typing import NamedTuple, TypeVar

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.common.s3_protocol.documents import document, fields

T = TypeVar("T")


class CephKey(msgspec.Struct, frozen=True):
    """An access key ID and its user, without the secret."""

    user: str
    access_key: str


class CephBucket(NamedTuple):
    """A bucket's owner, quota and usage. A ``quota_bytes`` of 0 means no limit."""

    name: str
    owner: str
    quota_bytes: int
    versions: int
    size_bytes: int


class _User(msgspec.Struct):
    keys: list[CephKey]


class _Usage(msgspec.Struct):
    size: int = 0
    num_objects: int = 0


class _Quota(msgspec.Struct):
    enabled: bool
    max_size: int
    max_objects: int


class _Bucket(msgspec.Struct):
    bucket: str
    id: str
    owner: str
    usage: dict[str, _Usage]
    bucket_quota: _Quota


class CephGateway:
    """An Admin Ops client. ``client``'s user needs the capabilities ``users=*;buckets=*;metadata=read``."""

    def __init__(self, client: S3Client) -> None:
        self._client = client

    async def _ask(self, method: str, what: str, **query: str) -> bytes:
        named = {name.replace("_", "-"): value for name, value in query.items()}
        return await self._client.ask(method, S3Path("admin", what), b"", None, **named)

    async def _read(self, what: str, kind: type[T], **query: str) -> T:
        try:
            return msgspec.json.decode(await self._ask("GET", what, **query), type=kind)
        except msgspec.MsgspecError as error:
            raise S3Failed(f"unexpected response from the Ceph gateway: {error}") from None

    async def keys(self) -> list[CephKey]:
        """Return the access keys of all users."""
        users = sorted(await self._read("metadata/user", list[str]))
        return [key for user in users for key in (await self._read("user", _User, uid=user)).keys]

    async def add_key(self, user: str, access_key: str = "", secret: str = "") -> tuple[str, str]:
        """Create an access key, and the user if new. Return the key and secret, which are random unless given."""
        if access_key and access_key in (key.access_key for key in await self.keys()):
            raise PlasmaError(f"access key {access_key} already exists")  # Ceph would replace its secret
        await self._add_user(user)
        access_key, secret = access_key or secrets.token_hex(10).upper(), secret or secrets.token_hex(20)
        await self._ask(
            "PUT",
            "user",
            key="",
            uid=user,
            key_type="s3",
            access_key=access_key,
            secret_key=secret,
            generate_key="false",
        )
        return access_key, secret

    async def _add_user(self, user: str) -> None:
        if user not in await self._read("metadata/user", list[str]):
            await self._ask("PUT", "user", uid=user, display_name=user, generate_key="false")

    async def remove_keys(self, name: str) -> list[CephKey]:
        """Remove one access key, or all keys of a user, and return them."""
        found = [key for key in await self.keys() if name in (key.user, key.access_key)]
        if not found:
            raise PlasmaError(f"there is no user or key {name!r}")
        for key in found:
            await self._ask("DELETE", "user", key="", uid=key.user, key_type="s3", access_key=key.access_key)
        return found

    async def buckets(self) -> list[CephBucket]:
        """Return all buckets, sorted by name."""
        found = []
        for each in await self._read("bucket", list[_Bucket], stats="true"):
            usage, quota = each.usage.get("rgw.main", _Usage()), each.bucket_quota
            limit = max(0, quota.max_size) if quota.enabled else 0
            found.append(CephBucket(each.bucket, each.owner, limit, usage.num_objects, usage.size))
        return sorted(found)

    async def create_bucket(self, name: str, *, owner: str, quota_bytes: int, versioning: bool) -> None:
        """Create a bucket as the administrator, then transfer it to ``owner``."""
        if not name or "/" in name:  # that would be another request
            raise PlasmaError(f"{name!r} is not a valid bucket name")
        if name in await self._read("bucket", list[str]):
            raise PlasmaError(f"bucket {name} already exists")
        await self._client.ask("PUT", S3Path(name))
        try:
            if versioning:
                await self._client.ask(
                    "PUT", S3Path(name), document("VersioningConfiguration", fields(Status="Enabled")), versioning=""
                )
            await self.change_bucket(name, owner=owner, quota_bytes=quota_bytes)
        except S3Failed:
            with contextlib.suppress(S3Failed):
                await self.delete_bucket(name)
            raise

    async def change_bucket(self, name: str, *, owner: str | None = None, quota_bytes: int | None = None) -> None:
        """Change the owner or quota. Objects keep their owners, so only an empty bucket can be transferred."""
        found = await self._read("bucket", _Bucket, bucket=name)
        if owner is not None and owner != found.owner:
            if found.usage.get("rgw.main", _Usage()).num_objects:
                raise PlasmaError(
                    f"{owner} would be unable to read the objects in {name}", hint="use `radosgw-admin bucket chown`"
                )
            await self._add_user(owner)
            await self._ask("PUT", "bucket", bucket=name, bucket_id=found.id, uid=owner)
        if quota_bytes is not None:
            most = found.bucket_quota.max_objects if found.bucket_quota.enabled else -1
            await self._ask(  # not as a body, which Ceph 16 does not take with this signature
                "PUT",
                "bucket",
                quota="",
                uid=owner or found.owner,
                bucket=name,
                enabled="true" if quota_bytes or most >= 0 else "false",
                max_size_kb=str(-(-quota_bytes // 1024) or -1),
                max_objects=str(most),
            )

    async def delete_bucket(self, name: str) -> None:
        """Delete an empty bucket."""
        await self._ask("DELETE", "bucket", bucket=name)
