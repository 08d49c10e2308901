"""The operator's changes to a bucket's destination and role. All functions raise `PlasmaError`."""

import secrets

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Txn, delete
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import Bucket, RemoteBucket, SiteRole, now_ms
from plasmacloud.lightningstor.sites import roles
from plasmacloud.lightningstor.sites.destination import Destination
from plasmacloud.lightningstor.sites.outbox import forget_destination
from plasmacloud.lightningstor.sites.roles import PeerState
from plasmacloud.lightningstor.sites.status import read_receipt


def destination_of(bucket: Bucket) -> RemoteBucket:
    if bucket.remote is None:
        raise ConfigError(
            f"s3://{bucket.name} is not replicated from this site",
            hint=f"plasma s3 bucket replicate {bucket.name} s3://BUCKET --s3-credentials FILE",
        )
    return bucket.remote


async def start_replication(catalog: Catalog, name: str, remote: RemoteBucket) -> PeerState | None:
    """Test a destination and replicate to it. Return its role, if it has one."""
    before = await catalog.bucket(name)
    async with S3Client(remote.account) as s3:
        destination = Destination(s3, remote)
        peer = await destination.read_state()
        if peer is None or (peer.site.is_writable and not (peer.replicates and before.site.role in roles.IN_CHARGE)):
            # A bucket that replicates to this one can send the probe here too, but its state then differs.
            is_alike = peer is None or (peer.site, peer.replicates) == (before.site, before.remote is not None)
            is_itself = await _probe(catalog, name, destination) and is_alike
        else:  # The destination is read-only for clients, or is about to be.
            is_itself = peer.site == before.site and bool(peer.site.promotions)
    if is_itself:
        target = str(S3Path(remote.bucket, remote.prefix)).removesuffix("/")
        raise ConfigError(f"{target} at {remote.account.endpoint} is the source bucket itself")
    if before.remote is None or before.remote.address != remote.address:
        await catalog.client.txn(Txn().then(*forget_destination(name)))
    await catalog.update_bucket(name, lambda old: replace(old, remote=remote, site=roles.attached(old.site, peer)))
    return peer


async def stop_replication(catalog: Catalog, name: str) -> None:
    """Remove a bucket's destination, and make the bucket writable."""
    await catalog.update_bucket(name, lambda old: replace(old, remote=None, site=roles.detached(old.site)))
    ops = [*forget_destination(name), delete(records.receipt_key(name))]
    if (await catalog.bucket(name)).site.role is not SiteRole.PROMOTED:
        ops.append(delete(records.outbox_key(name), prefix=True))
    await catalog.client.txn(Txn().then(*ops))


async def promote(catalog: Catalog, name: str, *, keep_deleted: bool = False) -> None:
    """Make a bucket writable and fence its source. This does not contact the other site."""
    receipt = await read_receipt(catalog.client, bucket := await catalog.bucket(name))
    if receipt is not None and receipt.keeps_deleted and not (keep_deleted or bucket.site.role in roles.IN_CHARGE):
        raise ConfigError(
            f"s3://{name} is a backup that keeps deleted objects, so they would return, also at the other site",
            hint="to promote it with those objects, pass --keep-deleted",
        )
    new_id = secrets.token_hex(8)
    await catalog.update_bucket(name, lambda old: replace(old, site=roles.promoted(old.site, new_id, now_ms())))


async def demote(catalog: Catalog, name: str) -> None:
    """Make a bucket read-only for clients. Its unsent changes stay queued for a promoted site."""

    def demoted(bucket: Bucket) -> Bucket:
        if bucket.site.role in (*roles.FOLLOWERS, *roles.HANDED_OVER):
            return bucket
        return replace(bucket, site=replace(bucket.site, role=SiteRole.STANDBY, successor=""))

    await catalog.update_bucket(name, demoted)


async def _probe(catalog: Catalog, name: str, destination: Destination) -> bool:
    """Write and delete an object, and return whether it appeared in the source bucket."""
    probe = destination.path(f".plasma-{secrets.token_hex(8)}")
    await destination.s3.ask("PUT", probe)
    is_itself = bool((await catalog.client.get(records.head_key(name, probe.key))).kvs)
    await destination.s3.ask("DELETE", probe)
    return is_itself
