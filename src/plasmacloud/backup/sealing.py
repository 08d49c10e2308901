"""The cluster's sealing key, which encrypts the secrets that an unencrypted backup can neither show nor do without.

These are TPM states, cloud-init data and webhooks. The key is created when the first of them is backed up, and is kept
in the store, so a restore on the same cluster needs nothing else. Unencrypted backups leave the key out (`redaction`).
So the cluster does not count as protected until the operator has shown a copy, as for the key of a destination.
"""

import secrets
from typing import Final

from plasmacloud.backup.encryption import SealBroken, key_check, seal_bytes, unseal_bytes
from plasmacloud.backup.records import UNCONFIRMED_SEALING_KEY
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, Txn, delete, missing, mod_revision, put, value

SEALING_KEYS: Final = store_keys.BACKUP_SECRETS + "sealing/"
"""The key prefix of the sealing keys; the `key_check` follows. All of them open, but only one seals."""
_CURRENT: Final = store_keys.BACKUP + "sealing-key-id"
"""Names the key that seals. Every backup keeps this, so that a mistyped or foreign key never takes its place."""
IMPORT_COMMAND: Final = "plasma backup sealing-key import"
_CHECK_CHARS: Final = 16


class SealingKeyMissing(ConfigError):
    """A backup is intact, but a part of it is sealed with a key that this cluster lacks."""


async def ensure_sealing_key(client: Client) -> bytes:
    """Return the key that seals new backups, and create one if the cluster lacks it. Raises `ClientError`."""
    while True:
        current = (await client.get(_CURRENT)).first
        if current is not None and (stored := (await client.get(SEALING_KEYS + current.value.decode())).first):
            return stored.value
        check = key_check(new := secrets.token_bytes(32))
        writes = put(SEALING_KEYS + check, new), put(_CURRENT, check), put(UNCONFIRMED_SEALING_KEY, check)
        await client.txn(Txn().when(mod_revision(_CURRENT) == (current.mod_revision if current else 0)).then(*writes))


async def import_sealing_key(client: Client, key: bytes) -> bool:
    """Add an operator's copy of a key. Return whether the cluster already had it, which confirms the copy."""
    name = SEALING_KEYS + (check := key_check(key))
    is_new = (await client.txn(Txn().when(missing(name)).then(put(name, key)))).succeeded
    await client.txn(Txn().when(value(UNCONFIRMED_SEALING_KEY) == check).then(delete(UNCONFIRMED_SEALING_KEY)))
    return not is_new


def seal_secret(plain: bytes, key: bytes) -> bytes:
    """Encrypt a secret. The result begins with the ID of the key."""
    return key_check(key).encode() + seal_bytes(plain, key, b"")


def sealing_key_id(sealed: bytes) -> str:
    return sealed[:_CHECK_CHARS].decode(errors="replace")


async def open_secret(client: Client, sealed: bytes) -> bytes | None:
    """Decrypt the result of `seal_secret`, or return None if the cluster lacks its key. Raises `PlasmaError`."""
    if (stored := (await client.get(SEALING_KEYS + sealing_key_id(sealed))).first) is None:
        return None
    try:
        return unseal_bytes(sealed[_CHECK_CHARS:], stored.value)
    except SealBroken:
        raise SealBroken("the sealed part of the backup was altered", hint="choose another backup") from None
