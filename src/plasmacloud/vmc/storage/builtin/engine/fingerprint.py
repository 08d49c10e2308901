"""Identifies the data that a patch leaves alone, so that a replica without the patch's checkpoint can apply it."""

import hashlib

from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.shared.block_crcs import CRC_BYTES, crc_slice
from plasmacloud.vmc.storage.shared.block_set import BlockSet
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, REGION_BYTES, runs


def fingerprint(volume: Volume, mask: BlockSet) -> str:
    """Return a digest of the CRCs outside ``mask``. It reads data only where a crash has left those uncertain."""
    digest = hashlib.sha256()
    for region in sorted(volume.regions(0)):
        start = region * REGION_BYTES
        crcs = bytearray(volume.certain_crcs(start, min(REGION_BYTES, volume.size_bytes - start)) or b"")
        if not crcs:
            crcs = bytearray(REGION_BYTES // BLOCK_BYTES * CRC_BYTES)
            for offset, length in runs(volume.chunks(0, region), volume.size_bytes):
                crcs[crc_slice(offset - start, length)] = volume.read_blocks(offset, length)[1]
        for offset, length in mask.within(start, REGION_BYTES):
            span = crc_slice(offset - start, length)
            crcs[span] = bytes(len(crcs[span]))
        if trimmed := crcs.rstrip(b"\0"):  # Holes, allocated zeros and growth make no difference.
            digest.update(region.to_bytes(8) + hashlib.sha256(trimmed).digest())
    return digest.hexdigest()[:32]
