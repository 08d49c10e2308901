"""Removes the keys and credentials from the store's records, so that an unencrypted backup opens no other data.

All other records stay, so such a backup still restores a lost cluster, and needs no key that could be lost with it. The
services create their internal keys again when they find none. The operator enters the other credentials again.
Cloud-init data and webhooks may exist nowhere else, so their records are kept too, with the key of `sealing`.
"""

import asyncio
import contextlib
import mmap
import tempfile
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

import msgspec

from plasmacloud.backup.records import UNCONFIRMED_SEALING_KEY
from plasmacloud.backup.sealing import SEALING_KEYS, ensure_sealing_key, seal_secret
from plasmacloud.backup.verification import temporary_store
from plasmacloud.base import store_keys
from plasmacloud.base.files.scratch import scratch_root
from plasmacloud.client import Client, RequestRefused
from plasmacloud.client.transfer.snapshot_file import receive_snapshot
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.flaredb import records as flaredb
from plasmacloud.identity import records as identity
from plasmacloud.lightningstor import records as objects
from plasmacloud.lightningstor.metadata.entries import SETTINGS
from plasmacloud.vmc.model.ceph_pools import CEPH_POOLS
from plasmacloud.vmc.model.cloud_init import without_secrets
from plasmacloud.vmc.model.records import SEEDS, CloudInit
from plasmacloud.vmc.model.vm_definitions import ORPHANS
from plasmacloud.vmc.sites import records as sites


class _Secret(NamedTuple):
    """The records below ``prefix``, which are deleted unless only their ``fields`` are secret.

    ``label`` names them for the operator, and is empty if nothing has to be entered again. A ``sealed`` record is also
    saved below `SEALED_RECORDS`.
    """

    prefix: str
    label: str = ""
    fields: tuple[str, ...] = ()
    sealed: bool = False


SEALED_RECORDS: Final = store_keys.BACKUP + "sealed-records"
"""The key prefix of the sealed records; the original key follows. `sealed_records` puts them back."""
_SECRETS: Final = (
    _Secret(identity.PASSWORDS, "passwords"),  # A password without its second factor would be a weaker login.
    _Secret(identity.SECOND_FACTORS, "second factors"),
    _Secret(identity.PROVIDER_SECRETS, "OpenID client secrets"),
    _Secret(identity.PRIVATE),
    _Secret(identity.KEYS),  # IAM creates a signing key only if it has no public one.
    _Secret(SEALING_KEYS),
    _Secret(UNCONFIRMED_SEALING_KEY),
    _Secret(store_keys.BACKUP_SECRETS, "the keys of backup destinations"),
    _Secret(objects.ACCESS_KEYS.decode(), "S3 access keys"),
    _Secret(objects.INSTALLATION.decode(), "", ("secret",)),
    _Secret(objects.WEBHOOKS.decode(), "webhook URLs and tokens", ("url", "token"), sealed=True),
    _Secret(SEEDS, "cloud-init data", sealed=True),
    _Secret(ORPHANS),  # They hold cloud-init data, and the storage servers report them again.
    _Secret(
        store_keys.BUCKETS,
        "the credentials of bucket replication",
        ("remote.account.secret_key", "remote.account.session_token"),
    ),
    _Secret(flaredb.SECRET),
    _Secret(flaredb.REMOTES, "metrics forwarding"),
    _Secret(CEPH_POOLS, "Ceph keys", ("key",)),
    _Secret(sites.PEER, "the pairing with the second site"),
    _Secret(sites.INVITATION),
    _Secret(store_keys.OVN_CREDENTIALS),
)


def redact_record(key: bytes, value: bytes) -> bytes | None:
    """Return a record without its secrets, or None if it must be left out."""
    if (secret := _secret_of(key)) is None or (secret.prefix == SEEDS and _is_public_seed(value)):
        return value
    if not secret.fields:
        return None
    try:
        record = msgspec.json.decode(value, type=dict[str, Any])
    except msgspec.MsgspecError:
        return None
    is_changed = [_blank(record, field.split(".")) for field in secret.fields]
    return msgspec.json.encode(record) if any(is_changed) else value


def _secret_of(key: bytes) -> _Secret | None:
    return next((each for each in _SECRETS if key.startswith(each.prefix.encode())), None)


def _is_public_seed(value: bytes) -> bool:
    try:
        seed = msgspec.json.decode(value, type=CloudInit)
    except msgspec.MsgspecError:
        return False
    return seed == without_secrets(seed)


async def seal_record(cluster: Client, key: bytes, value: bytes) -> tuple[bytes, bytes] | None:
    """Return the key and value that keep a record which `redact_record` changes, if it is of a sealed kind.

    Raises `ClientError`.
    """
    if (secret := _secret_of(key)) is None or not secret.sealed or redact_record(key, value) == value:
        return None
    return SEALED_RECORDS.encode() + key, seal_secret(value, await ensure_sealing_key(cluster))


def _blank(record: object, path: list[str]) -> bool:
    if not isinstance(record, dict) or not record.get(path[0]):
        return False
    if path[1:]:
        return _blank(record[path[0]], path[1:])
    record[path[0]] = ""
    return True


async def redact_store(client: Client, cluster: Client) -> str:
    """Remove all secrets from a temporary copy of a cluster's store, and from its history. Say what it now lacks."""
    omitted, sealed, revisions = list[str](), list[str](), list[int]()
    for secret in _SECRETS:
        for stored in [each async for each in client.scan(secret.prefix, prefix=True, page=50)]:
            if (value := redact_record(stored.key, stored.value)) != stored.value:
                kept = None
                with contextlib.suppress(RequestRefused):  # A full store cannot take a new key, but needs its backup.
                    kept = await seal_record(cluster, stored.key, stored.value)
                if kept is not None:
                    await client.put(*kept)
                (omitted if kept is None else sealed).append(secret.label)
                if value is None or stored.lease:
                    await client.delete(stored.key)
                    continue
                written = await client.put(stored.key, value)
                revisions += [written.header.revision] if stored.key.startswith(SETTINGS) else []
    await _distrust_object_settings(client, revisions)
    await client.compact((await client.put(store_keys.BACKUP + "redacted")).header.revision, physical=True)
    lists = [", ".join(filter(None, dict.fromkeys(labels))) for labels in (omitted, sealed)]
    claims = [lists[0] and f"lacks {lists[0]}", lists[1] and f"needs the cluster's sealing key for its {lists[1]}"]
    return f"this unencrypted backup {', and '.join(filter(None, claims))}" if any(claims) else ""


async def _distrust_object_settings(client: Client, revisions: list[int]) -> None:
    """Keep redacted buckets and webhooks from replacing their complete, and perhaps newer, entries on the disks."""
    if revisions and (stored := (await client.get(objects.CATALOG)).first):
        state = objects.decode_state(stored)
        marked = msgspec.structs.replace(state, redacted=(*(state.redacted or ()), *revisions))
        await client.put(objects.CATALOG, rewrite(stored, marked))


async def redact_snapshot(cluster: Client, file: BinaryIO, revision: int) -> str:
    """Replace the content of a snapshot file, and return a warning if a restore will lack credentials.

    Raises `PlasmaError` and `OSError`.
    """
    if not await asyncio.to_thread(_mentions_secrets, file):
        return ""
    with tempfile.TemporaryDirectory(prefix="plasma-backup-", dir=scratch_root()) as scratch:
        async with temporary_store(Path(file.name), file.seek(0, 2), revision, Path(scratch)) as client:
            warning = await redact_store(client, cluster)
            file.truncate(file.seek(0))
            await receive_snapshot(client, client.endpoints[0], file)
    return warning


def _mentions_secrets(file: BinaryIO) -> bool:
    """Search the file, whose keys are not compressed, because its history may hold secrets that were deleted."""
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return any(content.find(each.prefix.encode()) >= 0 for each in _SECRETS)
