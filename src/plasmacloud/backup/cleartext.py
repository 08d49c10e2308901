"""Decides whether a destination may get unencrypted backups, and which secrets those must leave out.

A new destination needs a key or the operator's consent. The consent is kept as a file in the destination, so that it
applies to all machines and commands. Such a destination never gets anything that opens other data.

A destination that has unencrypted backups of the store, but no such file, is older than this rule. A disaster recovery
may depend on it, so it keeps getting them. That ends once they would reveal the secrets of another destination.
"""

import enum
from collections.abc import Sequence
from typing import Final

from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.services.buckets import BucketSource
from plasmacloud.backup.services.object_settings import OBJECT_SETTINGS
from plasmacloud.backup.sources import Source
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client
from plasmacloud.flaredb import records as flaredb
from plasmacloud.identity import records as identity
from plasmacloud.vmc.model.ceph_pools import CEPH_POOLS

_CONSENT: Final = "unencrypted"
_SECRET_PREFIXES: Final = (
    store_keys.BACKUP_SECRETS,
    identity.PRIVATE,
    store_keys.OBJECT_METADATA,
    store_keys.VMC + "site-secrets/",
    store_keys.OVN_CREDENTIALS,
    CEPH_POOLS,
    flaredb.PRIVATE,
)
"""The parts of the store that can hold keys or credentials."""
STORE_WITHHELD: Final = "the store holds keys and credentials, so it is not backed up without encryption"


class Cleartext(enum.Enum):
    """The operator's word on a destination that has no key."""

    LOCAL = enum.auto()
    """It is the machine's own directory beside the store's data, so its backups reveal nothing new."""
    ACCEPTED = enum.auto()
    UNDECIDED = enum.auto()


async def admit_unencrypted(home: BackupDestination, cleartext: Cleartext) -> bool:
    """Raise `ConfigError` unless a destination may get unencrypted backups. Return whether the operator consented."""
    async with home.blobs() as blobs:
        if await blobs.read(_CONSENT) is not None:
            return True
        if cleartext is Cleartext.ACCEPTED:
            await blobs.create(_CONSENT, b"These backups are not encrypted, and hold no keys or credentials.\n")
            return True
    if not any(not each.sealed for each in (await home.backups())[:1]):
        raise ConfigError(
            f"no backup was taken, because {home} has no encryption key",
            hint="create one with `plasma backup key FILE` and pass it as --key-file, or pass --unencrypted; "
            "the [backup] table has the same settings",
        )
    return False


async def without_secrets(
    client: Client, home: BackupDestination, cleartext: Cleartext, sources: Sequence[Source]
) -> list[Source]:
    """Return the sources that may be backed up to ``home`` without a key. Raises `PlasmaError`."""
    if cleartext is Cleartext.LOCAL:
        return list(sources)
    has_consent = await admit_unencrypted(home, cleartext)
    prefixes = _SECRET_PREFIXES if has_consent else (store_keys.BACKUP_SECRETS,)
    has_secrets = any([(await client.get(each, prefix=True, keys_only=True, limit=1)).kvs for each in prefixes])
    withheld = {*[""] * has_secrets, *[OBJECT_SETTINGS] * has_consent}
    return [
        each.without_sse_s3() if has_consent and isinstance(each, BucketSource) else each
        for each in sources
        if each.below not in withheld
    ]
