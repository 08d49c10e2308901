"""Encryption of object data at rest.

Each version has a random data key, which is stored wrapped (RFC 3394) by the master key or by the customer's key. Data
is encrypted with AES-256 in counter mode, so sizes and ranges stay as they are. The parts of an upload share the data
key, and differ in the nonce, which is 64 random bits of the blob's ID. This keeps data confidential. It does not
authenticate it: damage is found by the checksums of the pieces, deliberate changes on the disks are not.
"""

import binascii
import contextlib
import hashlib
import os
from base64 import b64decode
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Final

from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

from plasmacloud.base.errors import ConfigError
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import Blob
from plasmacloud.rpc.bulk import Bytes

KEY_BYTES: Final = 32
BY_SERVER: Final = b"S"
BY_CUSTOMER: Final = b"C"
"""The first byte of a sealed key says which key wraps it."""


class Keyring:
    """The master keys of SSE-S3. The first one wraps new data keys, and the others are kept for reading."""

    def __init__(self, keys: Sequence[bytes] = ()) -> None:
        self._keys = keys
        self.ids = tuple(hashlib.sha256(b"key ID " + key).hexdigest()[:12] for key in keys)

    def new_sealed_key(self) -> bytes:
        return seal(BY_SERVER, self._keys[0])

    def unseal(self, sealed: bytes) -> bytes:
        """Return the data key. Raises `S3Error` if no master key fits."""
        for key in self._keys:
            if (found := unseal(sealed, key)) is not None:
                return found
        raise S3Error("ServiceUnavailable", "this server lacks the object's master key; see --encryption-key-file")


def read_keyring(text: str, source: str) -> Keyring:
    """Parse one key per line, in base64, optionally after ``NAME:`` as for MinIO. Raises `ConfigError`."""
    try:
        keys = [b64decode(line.rpartition(":")[2], validate=True) for line in text.split()]
    except (binascii.Error, ValueError):
        keys = []
    if not keys or any(len(key) != KEY_BYTES for key in keys):
        raise ConfigError(f"{source} must hold keys of 32 bytes in base64", hint="create one: openssl rand -base64 32")
    return Keyring(keys)


def seal(kind: bytes, key: bytes) -> bytes:
    """Return a new data key, wrapped by ``key``."""
    return kind + aes_key_wrap(key, os.urandom(KEY_BYTES))


def unseal(sealed: bytes, key: bytes) -> bytes | None:
    """Return the data key, or None if ``key`` is not the one that wrapped it."""
    try:
        return aes_key_unwrap(key, sealed[1:])
    except InvalidUnwrap:
        return None


def cipher(data_key: bytes, blob_id: bytes, offset: int = 0) -> CipherContext:
    """Return the context that encrypts or decrypts a blob from ``offset`` on."""
    counter = blob_id[4:12] + (offset // 16).to_bytes(8)  # the first four bytes of an ID are assigned later
    context = Cipher(algorithms.AES(data_key), modes.CTR(counter)).encryptor()
    context.update(bytes(offset % 16))
    return context


def read_data(
    store: Blobs, blobs: Iterable[Blob], start: int, end: int, data_key: bytes
) -> AsyncGenerator[Bytes, None]:
    """Yield the plain bytes from ``start`` to ``end`` of the concatenated blobs. ``data_key`` may be empty."""
    return _decrypted(store, blobs, start, end, data_key) if data_key else store.read(blobs, start, end)


async def _decrypted(
    store: Blobs, blobs: Iterable[Blob], start: int, end: int, data_key: bytes
) -> AsyncGenerator[Bytes, None]:
    for blob in blobs:
        if start < blob.size and end > 0:
            context = cipher(data_key, blob.id, max(0, start))
            async with contextlib.aclosing(store.read([blob], start, end)) as pieces:
                async for piece in pieces:
                    yield context.update(piece)
        start, end = start - blob.size, end - blob.size
