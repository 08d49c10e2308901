"""The unauthenticated encryption of release 0.3.0. It is written only to continue an upload of that release."""

import contextlib
from collections.abc import AsyncGenerator

from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes

from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.records import Blob
from plasmacloud.rpc.bulk import Bytes


def cipher(data_key: bytes, blob_id: bytes, offset: int = 0) -> CipherContext:
    """Return the context that encrypts or decrypts a blob in counter mode, from ``offset`` on."""
    counter = blob_id[4:12] + (offset // 16).to_bytes(8)  # the first four bytes of an ID are assigned later
    context = Cipher(algorithms.AES(data_key), modes.CTR(counter)).encryptor()
    context.update(bytes(offset % 16))
    return context


async def read_counter_mode(store: Blobs, blob: Blob, start: int, end: int, key: bytes) -> AsyncGenerator[Bytes, None]:
    context = cipher(key, blob.encrypted_as, start)
    async with contextlib.aclosing(store.read([blob], start, end)) as pieces:
        async for piece in pieces:
            yield context.update(piece)
