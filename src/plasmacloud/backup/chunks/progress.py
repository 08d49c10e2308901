"""The stored state of an unfinished backup, from which the next attempt continues.

It is a manifest whose volumes are valid at its checkpoint up to `Paging.saved_bytes`. The next attempt reads the
changes since that checkpoint below that offset, and all data above it, so its result shows one new moment.
"""

import contextlib
import io
from typing import Final

from msgspec.structs import replace

from plasmacloud.backup.chunks import references
from plasmacloud.backup.chunks.blobs import Blobs
from plasmacloud.backup.chunks.manifest import Manifest, decode_manifest, encode_manifest
from plasmacloud.backup.encryption import seal, unseal
from plasmacloud.backup.records import NAME
from plasmacloud.base.errors import StorageError

UNFINISHED_LAYOUT: Final = "unfinished"


async def write_progress(blobs: Blobs, name: str, key: bytes | None, state: Manifest, replaced: Manifest) -> Manifest:
    """Store and return the state. The chunks of the one that it has ``replaced`` stay listed, in case this fails."""
    stored = io.BytesIO(encode_manifest(state := replace(state, layout=UNFINISHED_LAYOUT)))
    if key is not None:
        seal(stored, stored := io.BytesIO(), key)
    await references.write_list(blobs, name, (state.used | replaced.used).encode())
    await blobs.write(f"{references.PROGRESS}/{name}", stored.getvalue())
    return state


async def read_progress(blobs: Blobs, source: str, key: bytes | None, after: str) -> Manifest | None:
    """Return the newest usable state of an attempt that began ``after`` the backup of that name."""
    names = filter(NAME.fullmatch, await blobs.names(references.PROGRESS))
    for name in sorted((each for each in names if each > after), reverse=True):
        stored = io.BytesIO(await blobs.read(f"{references.PROGRESS}/{name}") or b"")
        listed = await references.read_list(blobs, name)
        with contextlib.suppress(StorageError):  # It is corrupt, or has another key.
            if key is not None:
                unseal(stored, stored := io.BytesIO(), key)
            state = decode_manifest(stored.getvalue())
            if (state.source, state.attempts[-1:]) == (source, (name,)) and not state.used - (listed or ()):
                return state
    return None
