"""Puts back the records of a restored store that its unencrypted backup had sealed, once the cluster has the key.

Until then, they wait below `SEALED_RECORDS`, where they are also part of later backups.
"""

from typing import NamedTuple

import msgspec

from plasmacloud.backup.inventory import object_metadata
from plasmacloud.backup.redaction import SEALED_RECORDS
from plasmacloud.backup.sealing import open_secret, sealing_key_id
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, Txn, missing, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.lightningstor.metadata.settings import write_settings
from plasmacloud.lightningstor.records import WEBHOOKS, Webhook
from plasmacloud.vmc.model.cloud_init import digest
from plasmacloud.vmc.model.records import SEEDS, VMS, CloudInit, VmSpec


class Unsealed(NamedTuple):
    """The descriptions of the records that were put back, and of those that need another key."""

    restored: list[str]
    sealed: list[str]


async def unseal_records(client: Client, tls: TlsFiles | None) -> Unsealed:
    """Put back each record that is still needed and that has not been entered again. Raises `PlasmaError`."""
    result, unseeded = Unsealed([], []), await _vms_without_seed(client)
    for stored in [each async for each in client.scan(SEALED_RECORDS, prefix=True, page=50)]:
        key = stored.key.removeprefix(SEALED_RECORDS.encode())
        is_webhook, name = key.startswith(WEBHOOKS), key.decode().rpartition("/")[2]
        if (plain := await open_secret(client, stored.value)) is None:
            if is_webhook or any(each.name == name for each in unseeded):
                what = f"the webhook {name}" if is_webhook else f"the cloud-init data of {name}"
                result.sealed.append(f"{what} (key {sealing_key_id(stored.value)})")
            continue
        if is_webhook:
            async with object_metadata(client, tls) as metadata:
                result.restored.extend([f"the webhook {name}"] * await _restore_webhook(metadata, key, plain))
        else:
            result.restored.extend(await _restore_seed(client, unseeded, plain))
        await client.delete(stored.key)
    return result


async def _vms_without_seed(client: Client) -> list[VmSpec]:
    """Return the VMs whose cloud-init data is missing."""
    seeded = {each.key.decode().removeprefix(SEEDS) for each in await client.get(SEEDS, prefix=True, keys_only=True)}
    specs = [decode_or_none(each, VmSpec) async for each in client.scan(VMS, prefix=True)]
    return [spec for spec in specs if spec and spec.cloud_init and spec.name not in seeded]


async def _restore_seed(client: Client, unseeded: list[VmSpec], seed: bytes) -> list[str]:
    """Give the data to each VM whose spec has its digest, because a VM may have been renamed or replaced since."""
    wanted, restored = digest(msgspec.json.decode(seed, type=CloudInit)), []
    for spec in (each for each in unseeded if each.cloud_init == wanted):
        written = await client.txn(Txn().when(missing(SEEDS + spec.name)).then(put(SEEDS + spec.name, seed)))
        restored += [f"the cloud-init data of {spec.name}"] * written.succeeded
    return restored


async def _restore_webhook(metadata: Client, key: bytes, plain: bytes) -> bool:
    saved = msgspec.json.decode(plain, type=Webhook)
    while (stored := (await metadata.get(key)).first) is not None:
        if (current := msgspec.json.decode(stored.value, type=Webhook)).url:
            break
        record = rewrite(stored, msgspec.structs.replace(current, url=saved.url, token=saved.token))
        if await write_settings(metadata, [mod_revision(key) == stored.mod_revision], [put(key, record)]):
            return True
    return False
