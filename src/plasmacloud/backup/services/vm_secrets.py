"""Seals a VM's TPM state and cloud-init data in the manifest of an unencrypted backup, and opens them for a restore."""

import hashlib
from collections.abc import Callable, Collection
from typing import Final

import msgspec
import zstandard
from msgspec.structs import replace

from plasmacloud.backup.chunks.manifest import Chunk, Manifest, StoredFile
from plasmacloud.backup.chunks.reader import ChunkReader
from plasmacloud.backup.sealing import (
    IMPORT_COMMAND,
    SealingKeyMissing,
    ensure_sealing_key,
    open_secret,
    seal_secret,
    sealing_key_id,
)
from plasmacloud.client import Client
from plasmacloud.vmc.model.cloud_init import without_secrets
from plasmacloud.vmc.model.devices import TPM_VOLUME
from plasmacloud.vmc.model.records import CloudInit
from plasmacloud.vmc.storage.shared.images.connection import RemoteVolumes

CLOUD_INIT: Final = "cloud-init data"
"""The name of the cloud-init data in `Manifest.sealed_parts`. No volume can have this name."""
_LABELS: Final = {TPM_VOLUME: "TPM state", CLOUD_INIT: CLOUD_INIT}

Lacking = Callable[[str], None] | None
"""Receives the description of each sealed part that a restore does without. With None, such a part is an error."""


class _Secrets(msgspec.Struct, frozen=True):
    seed: CloudInit | None = None
    tpm: bytes | None = None


async def seal_vm_secrets(client: Client, head: Manifest, seed: CloudInit | None, disk: RemoteVolumes) -> Manifest:
    """Return the manifest with the VM's sealed secrets, if it has any. Raises `PlasmaError`."""
    seed = seed if seed is not None and seed != without_secrets(seed) else None
    tpm, disk.skips_bad = None, True
    if TPM_VOLUME in disk.sizes and TPM_VOLUME not in head.excluded:
        tpm = await disk.read(TPM_VOLUME, 0, disk.sizes[TPM_VOLUME])
    parts = tuple(name for name, part in ((TPM_VOLUME, tpm), (CLOUD_INIT, seed)) if part is not None)
    if not parts:
        return head
    plain = zstandard.compress(msgspec.msgpack.encode(_Secrets(seed, tpm)))
    return replace(head, sealed=seal_secret(plain, await ensure_sealing_key(client)), sealed_parts=parts)


async def open_vm_secrets(
    client: Client, reader: ChunkReader, needed: Collection[str] = tuple(_LABELS), lacking: Lacking = None
) -> CloudInit | None:
    """Add the sealed TPM state to the reader's files, and return the sealed cloud-init data.

    Raises `SealingKeyMissing` if the cluster cannot open one of the ``needed`` parts, and other `PlasmaError`.
    """
    manifest = reader.manifest
    if not (labels := [_LABELS[each] for each in manifest.sealed_parts if each in needed]):
        return None
    if (plain := await open_secret(client, manifest.sealed)) is None:
        vm, key = manifest.source.removeprefix("vms/"), sealing_key_id(manifest.sealed)
        if lacking is None:
            raise SealingKeyMissing(
                f"the cluster lacks the sealing key {key}, which opens the {' and the '.join(labels)} of {vm}",
                hint=f"run `{IMPORT_COMMAND}`; if the key is lost, restore the rest with "
                "`plasma backup restore-vm --allow-damaged` or `plasma backup restore-all --accept-loss`",
            )
        for label in labels:
            lacking(f"the {label} of {vm}, because the cluster lacks the sealing key {key}")
        return None
    secrets = msgspec.msgpack.decode(zstandard.decompress(plain), type=_Secrets)
    if (tpm := secrets.tpm) is not None:
        chunk = Chunk("sealed/0", hashlib.sha256(tpm).digest(), len(tpm))
        files = {**manifest.files, TPM_VOLUME: StoredFile(len(tpm), [(0, len(tpm), len(manifest.chunks), 0)])}
        reader.manifest = replace(manifest, files=files, chunks=[*manifest.chunks, chunk])
        reader.in_memory[chunk.name] = tpm
    return secrets.seed
