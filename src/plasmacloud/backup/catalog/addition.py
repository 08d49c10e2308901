"""Adds and changes a backup destination whose key and credentials the store keeps."""

import asyncio
import hmac
import re
import socket
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.catalog.registry import PLACES, SECRETS, Destination, Destinations, Secrets
from plasmacloud.backup.encryption import key_check, parse_key
from plasmacloud.backup.ownership import claim_home
from plasmacloud.backup.records import CONFIRMED_KEYS
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.identity import MARKER
from plasmacloud.base.patches import AlreadyExists, patched
from plasmacloud.base.validation import pattern
from plasmacloud.client import Client, Txn, create_revision, put
from plasmacloud.common.http_api.http_client import parse_url
from plasmacloud.common.s3_protocol.accounts import S3Account, is_s3
from plasmacloud.control.cluster_level import require
from plasmacloud.control.record_rewrite import swap_record

_Text = Annotated[
    str, msgspec.Meta(max_length=1024, pattern=pattern(r"^[^\x00-\x1f]*$", "text without control characters"))
]
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
_LOGIN: Final = ("endpoint", "region", "access_key", "secret_key")


class NewDestination(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A directory or ``s3://BUCKET/PREFIX``, with an encryption ``key`` of 64 hexadecimal digits.

    An ``unencrypted`` one has no key. Its backups lack the CA, and the store's keys and credentials.
    """

    place: _Text
    key: str = ""
    unencrypted: bool = False
    s3_endpoint: _Text = ""
    s3_region: _Text = ""
    s3_access_key: _Text = ""
    s3_secret_key: _Text = ""


class KeyCopy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An operator's copy of an encryption ``key``, and the path of the ``file`` that it was read from, if any."""

    key: str
    file: _Text = ""


async def add_destination(client: Client, known: Destinations, name: str, new: NewDestination) -> None:
    """Store a destination once this machine has reached it. A repetition with the same settings succeeds.

    Raises `PlasmaError`.
    """
    if not _NAME.fullmatch(name):
        raise ConfigError(f"{name!r} is not a valid name", hint="use up to 63 lower-case letters, digits and '-'")
    secrets = _secrets_of(new)
    if new.unencrypted:
        await require(client, "unencrypted-destinations")
    record = Destination.of("" if name == "default" else name, new.place).with_consent(new.unencrypted)
    record = replace(record, key_check=key_check(secrets.key))
    revision = (await client.get(PLACES)).header.revision
    for other in (*(await known.by_name(client)).values(), *(await known.by_place(client)).values()):
        if (other.label == name or other.place == record.place) and replace(other, secrets=msgspec.UNSET) != record:
            hint = "its name, place and key cannot be changed; add another destination, or delete this one first"
            raise ConfigError(f"the destination {other.label} already exists at {other.place}", hint=hint)
        if other.label == name and other.secrets not in (secrets, msgspec.UNSET):
            raise AlreadyExists("the destination", name, "backup destination")
    await _check_access(client, known, record, secrets)
    writes = (
        put(PLACES + record.id, msgspec.json.encode(record)),
        put(SECRETS + record.id, msgspec.json.encode(secrets)),
    )
    if not (await client.txn(Txn().when(create_revision(PLACES, prefix=True) < revision + 1).then(*writes))).succeeded:
        raise ConfigError(f"{name} was not added, because another destination was added meanwhile", hint="try again")


async def change_destination(
    client: Client, known: Destinations, destination: Destination, patch: msgspec.Struct
) -> None:
    """Change the S3 settings that a patch names, once this machine has reached the bucket. Raises `PlasmaError`."""
    stored = (await client.get(key := SECRETS + destination.id)).first
    old = None if stored is None else msgspec.json.decode(stored.value, type=Secrets)
    if stored is None or old is None or old.account is None:
        hint = "only a bucket that `plasma backup destination create` has added has them"
        raise ConfigError(f"the cluster stores no S3 settings of {destination.label}", hint=hint)
    login = {f"s3_{field}": getattr(old.account, field) for field in _LOGIN}
    before = NewDestination(place=destination.place, key=old.key.hex(), unencrypted=not old.key, **login)
    new = _secrets_of(patched(before, patch))
    secrets = replace(old, account=replace(old.account, **{field: getattr(new.account, field) for field in _LOGIN}))
    await _check_access(client, known, destination, secrets)
    if not await swap_record(client, key, stored, secrets):
        raise ConfigError(f"{destination.label} was not changed, because of a concurrent change", hint="try again")


async def confirm_key_copy(client: Client, destination: Destination, copy: KeyCopy) -> None:
    """Record that an operator has shown a copy of a destination's key. Raises `PlasmaError`."""
    if not destination.key_check:
        raise ConfigError(f"the destination {destination.label} has no encryption key")
    if copy.file and copy.file == destination.key_file:
        hint = "copy the key to a safe place outside the cluster, and paste it from there"
        raise ConfigError(f"{copy.file} is the cluster's own key file, which is lost together with it", hint=hint)
    if not hmac.compare_digest(key_check(_parse_key(copy.key)), destination.key_check):
        hint = "if you have no copy of its key, its backups are lost with the cluster; add another destination"
        raise ConfigError(f"this is not the key of the destination {destination.label}", hint=hint)
    await client.put(CONFIRMED_KEYS + destination.key_check)


async def _check_access(client: Client, known: Destinations, record: Destination, secrets: Secrets) -> None:
    async def claim() -> None:
        if secrets.account is None:
            await asyncio.to_thread(_check_directory, Path(record.place))
        impatient = replace(secrets, account=secrets.account and replace(secrets.account, max_attempts=2))
        await claim_home(client, replace(record, secrets=impatient).open(), socket.gethostname().partition(".")[0])

    await known.with_deadline(record, claim)


def _parse_key(text: str) -> bytes:
    if (key := parse_key(text)) is None:
        raise ConfigError("the key must have 64 hexadecimal digits", hint="create one with `plasma backup key FILE`")
    return key


def _secrets_of(new: NewDestination) -> Secrets:
    if new.unencrypted and new.key:
        raise ConfigError("an unencrypted destination takes no key")
    key, login = (
        b"" if new.unencrypted else _parse_key(new.key),
        (new.s3_endpoint, new.s3_access_key, new.s3_secret_key),
    )
    if not is_s3(new.place):
        if not new.place.startswith("/") or ".." in Path(new.place).parts:
            raise ConfigError(f"{new.place!r} is neither an absolute path nor s3://BUCKET/PREFIX")
        if any(login):
            raise ConfigError("a directory takes no S3 settings")
        return Secrets(key)
    if not all(login) or "://" not in new.s3_endpoint:
        raise ConfigError("a bucket needs an endpoint such as https://s3.example.com, an access key and a secret key")
    endpoint, access_key, secret_key = map(str.strip, login)
    parse_url(endpoint, what="the endpoint")
    region = new.s3_region.strip() or "us-east-1"
    return Secrets(key, S3Account(endpoint=endpoint, access_key=access_key, secret_key=secret_key, region=region))


def _check_directory(directory: Path) -> None:
    """Refuse a directory that has another purpose, because the machines write to it as root."""
    with reported_as(ConfigError, f"cannot read {directory}"):
        if not directory.parent.is_dir():
            raise ConfigError(f"{directory.parent} is not a directory", hint="mount the share on every machine first")
        names = {each.name for each in directory.iterdir()} if directory.exists() else set()
    if names - {"lost+found", MARKER} and not names >= {MARKER, "owner"}:
        raise ConfigError(f"{directory} is neither empty nor a backup destination", hint="name a new subdirectory")
