"""Administrative operations on disks and access keys. They need only write access to the store."""

import asyncio
import re
import secrets
import time
from collections.abc import Callable

import msgspec

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.client import Client, Mirror, Txn, delete, exists, missing, mod_revision, put
from plasmacloud.common.http_api.service_reports import ObjectsReport
from plasmacloud.common.s3_protocol.access_keys import SERVICES, AccessKey
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.records import USERS, User, check_name
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.stripes import SHARDS
from plasmacloud.lightningstor.health import describe_healing, disk_rows, disk_state, object_health
from plasmacloud.lightningstor.layout import DiskLayout
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.limits import check_hold
from plasmacloud.lightningstor.metadata.listing import scan_slowly
from plasmacloud.lightningstor.metadata.settings import write_settings
from plasmacloud.lightningstor.records import ACCESS_KEYS, ObjectDisk, Rebuild
from plasmacloud.lightningstor.sites.status import summary_in

_SAMPLED_BLOBS = 5000
_SERVERS_S = 10.0
"""How long a rebuild waits for servers that are still registering."""


async def read_layout(client: Client) -> DiskLayout:
    return DiskLayout({kv.key.decode(): kv for kv in await client.get(records.CLUSTER, prefix=True)})


def status_report(layout: DiskLayout) -> ObjectsReport:
    """Return the document ``status``, and the lines and table rows that present it."""
    health, replication = object_health(layout), summary_in(layout.view)
    disks = [msgspec.to_builtins(disk) | {"state": disk_state(layout, disk)} for disk in layout.disks.values()]
    facts = {"disks": disks, "servers": list(layout.servers.values()), "healing": layout.healing}
    facts |= {"catalog": layout.catalog, "metadata_endpoints": layout.link and layout.link.endpoints}
    facts |= {"replication": replication} if replication.buckets else {}
    store = f"metadata store: {', '.join(layout.link.endpoints)}" if layout.link else ""
    return {
        "status": msgspec.to_builtins(health._asdict() | facts),
        "summary": [line for line in (health.sentence, describe_healing(layout), store) if line],
        "rows": disk_rows(layout),
        "replication": list(replication.lines()),
    }


async def heal_now(client: Client, tell: Callable[[str], None], *, scrub: bool, within_s: float) -> DiskLayout:
    """Request a healing pass, and wait for a full pass that began after this call. Raises `PlasmaError`."""

    def is_healed(layout: DiskLayout) -> bool:
        check_hold(layout.catalog)
        return layout.healing.last is not None and layout.healing.last.revision > order

    deadline_s = time.monotonic() + within_s
    async with client.mirror([records.CLUSTER]) as mirror:
        if scrub:
            tell("scrubbing all disks")
            order = (await client.put(records.SCRUB_WANTED)).header.revision
            await _until(mirror, lambda now: all(s.scrubbed >= order for s in now.servers.values()), tell, deadline_s)
        order = (await client.put(records.HEAL_WANTED)).header.revision
        await _until(mirror, is_healed, tell, deadline_s)
        order = DiskLayout(mirror.view).changed_at(records.HEAL_WANTED)  # servers ask, too, when they find damage
        return await _until(mirror, is_healed, tell, deadline_s)


async def accept_orphans(client: Client) -> int:
    """Declare that the orphans which the last healing pass found are garbage, and return their number."""
    last = (await read_layout(client)).healing.last
    await client.put(records.ORPHANS_ACCEPTED, str(count := 0 if last is None else last.orphans))
    return count


async def rebuild(client: Client, tell: Callable[[str], None], *, force: bool, within_s: float) -> Rebuild:
    """Have the leader rebuild the metadata from the disks, and wait for the result. Raises `PlasmaError`."""
    began_s = told_s = seen_s = time.monotonic()
    request = None
    while time.monotonic() - began_s < within_s:
        layout = await read_layout(client)
        report = layout.rebuild
        if layout.servers:
            seen_s = time.monotonic()
        elif time.monotonic() - seen_s > _SERVERS_S:
            raise PlasmaError("no S3 server is running", hint="start all of them with their disks, then try again")
        if request is None and layout.servers:
            new = Rebuild(id=secrets.token_hex(8), force=force, after_0_3=True)
            request = report if report and not report.finished else new
            if request is not report:
                await client.put(records.REBUILD, msgspec.json.encode(request))
        elif request is not None and (report is None or report.id != request.id):
            request = None
        elif request is not None and report is not None and report.finished:
            if not report.problem:
                return report
            if time.monotonic() - began_s > _SERVERS_S:
                raise PlasmaError(f"the metadata was not rebuilt: {report.problem}")
            request = None  # more servers may be starting
            await asyncio.sleep(1)
        elif report is not None and time.monotonic() - told_s > 5:
            tell(f"rebuilding: {report.versions} object versions so far")
            told_s = time.monotonic()
        await asyncio.sleep(0.2)
    raise PlasmaError("the rebuild is not finished and continues", hint="follow it with plasma s3 rebuild")


async def _until(
    mirror: Mirror, holds: Callable[[DiskLayout], bool], tell: Callable[[str], None], deadline_s: float
) -> DiskLayout:
    told_s = time.monotonic()
    while not holds(layout := DiskLayout(mirror.view)):
        if not layout.servers:
            raise PlasmaError("no S3 server is running", hint="see plasma s3 serve --help")
        if time.monotonic() > deadline_s:
            raise PlasmaError("healing is not finished and continues", hint="follow it with plasma s3 status")
        if time.monotonic() - told_s > 5 and (progress := describe_healing(layout)):
            tell(progress)
            told_s = time.monotonic()
        await asyncio.sleep(0.1)
    return layout


async def list_lost_objects(client: Client) -> list[tuple[str, str, str]]:
    """Return (bucket, key, version) of the objects that the last healing pass could not read. Scans all metadata."""
    last, catalog, found = (await read_layout(client)).healing.last, Catalog(client, ""), []
    lost = set() if last is None else last.lost
    for bucket in await catalog.buckets() if lost else ():
        for base in (records.head_key(bucket.name), records.older_key(bucket.name)):
            async for name, value in scan_slowly(client, base):
                version = records.decode_version(value)
                if not version.marker and any(part.blob.id in lost for part in await catalog.parts_of(version)):
                    found.append((bucket.name, name.partition("\0")[0], version.id))
    return found


async def _machines_needed(client: Client, layout: DiskLayout) -> int:
    """Return the width of the widest stripe. The last healing pass can be hours old, so a sample is checked too."""
    sample = await client.get(records.BLOBS, prefix=True, limit=_SAMPLED_BLOBS)
    has_coded = any(records.decode_blob(kv.value).coded for kv in sample)
    counted = layout.healing.last.widest if layout.healing.last else 0
    return max(layout.healing.copies, counted, SHARDS if has_coded else 0)


async def set_leaving(client: Client, name: str, *, leaving: bool) -> list[ObjectDisk]:
    """Start or cancel draining one disk, by ID, or all disks of a machine. Raises `ConfigError`."""
    layout = await read_layout(client)
    meant = [disk for disk in layout.disks.values() if name in (disk.id, disk.server)]
    if not meant:
        raise ConfigError(f"no disk or machine is named {name}", hint="see plasma s3 status")
    left = {disk.server for disk in layout.disks.values() if disk not in meant and not disk.leaving}
    if leaving and len(left) < (needed := await _machines_needed(client, layout)):
        raise ConfigError(
            f"objects need {needed} machines, but only {len(left)} would be left", hint="add a machine first"
        )
    for disk in meant:
        key = records.DISKS + disk.id
        record = rewrite(layout.view[key], msgspec.structs.replace(disk, leaving=leaving))
        await client.txn(Txn().when(exists(key)).then(put(key, record)))
    return meant


async def add_key(
    client: Client,
    user: str,
    policies: dict[str, str],
    *,
    iam: Client | None = None,
    access_key: str = "",
    secret: str = "",
    services: tuple[str, ...] = (),
) -> AccessKey:
    """Create an access key, with a random ID and secret unless they are given. Raises `PlasmaError`.

    ``iam`` is the store that holds the IAM user whose roles the key gets. Without ``services``, the key is valid
    for all services that can accept it.
    """
    since_s = None
    if iam is not None:
        if (found := (await iam.get(USERS + user)).first) is None:
            raise ConfigError(f"IAM has no user {user}", hint="plasma iam user list")
        since_s = msgspec.json.decode(found.value, type=User).created_s
    key = AccessKey(
        id=access_key or f"PL{secrets.token_hex(9).upper()}",
        secret=secret or secrets.token_hex(20),
        user=check_name(user, "user"),
        policies=policies,
        iam_since_s=since_s,
        services=services or (SERVICES if iam is not None and not policies else ("s3",)),
    )
    _check_services(key, key.services)
    if not re.fullmatch(r"[\w.@+-]{3,128}", key.id, re.ASCII) or len(key.secret) < 8:
        raise ConfigError(
            "an access key must be 3 to 128 letters, digits and . _ @ + -, and its secret at least 8 characters"
        )
    name = ACCESS_KEYS + key.id.encode()
    if not await write_settings(client, [missing(name)], [put(name, msgspec.json.encode(key))]):
        raise ConfigError(f"access key {key.id} already exists")
    return key


async def list_keys(client: Client) -> list[AccessKey]:
    """Return all access keys, sorted by user."""
    found = [records.decode_access_key(kv.value) async for kv in client.scan(ACCESS_KEYS, prefix=True, page=50)]
    return sorted(found, key=lambda key: key.user)


async def set_policies(client: Client, name: str, policies: dict[str, str] | None) -> list[AccessKey]:
    """Replace the policies of one key, by ID, or all keys of a user. None removes the keys. Raises `ConfigError`."""
    meant = await _keys_named(client, name)
    for key in meant:
        at = ACCESS_KEYS + key.id.encode()
        if policies is None:
            await write_settings(client, [], [delete(at)])
        else:
            record = rewrite((await client.get(at)).first, msgspec.structs.replace(key, policies=policies))
            await write_settings(client, [exists(at)], [put(at, record)])
    return meant


async def set_services(client: Client, name: str, services: tuple[str, ...]) -> list[AccessKey]:
    """Replace the services of one key, by ID, or of all keys of a user. Raises `ConfigError`."""
    keys = await _keys_named(client, name)
    for key in keys:
        _check_services(key, services)
    for key in keys:
        stored = (await client.get(ACCESS_KEYS + key.id.encode())).first
        record = rewrite(stored, msgspec.structs.replace(key, services=services))
        if (
            stored is None
            or records.decode_access_key(stored.value) != key
            or not await write_settings(
                client, [mod_revision(stored.key) == stored.mod_revision], [put(stored.key, record)]
            )
        ):
            raise ConfigError(f"the access key {key.id} was changed by another request", hint="try again")
    return keys


async def _keys_named(client: Client, name: str) -> list[AccessKey]:
    keys = [key for key in await list_keys(client) if name in (key.id, key.user)]
    if not keys:
        raise ConfigError(f"no user or access key is named {name}", hint="see plasma s3 user list")
    return keys


def _check_services(key: AccessKey, services: tuple[str, ...]) -> None:
    if "ec2" in services and (key.iam_since_s is None or key.policies):
        raise ConfigError("the EC2 API accepts only keys that were created with --iam and have no S3 policy")
