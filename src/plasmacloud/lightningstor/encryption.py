"""Encryption of object data at rest.

Each version has a random data key, which is stored wrapped (RFC 3394) by the master key or by the customer's key. Data
is encrypted with AES-256-GCM in segments of 64 KiB, each followed by its tag, so that a range is verified without the
rest. A segment's nonce is 64 random bits of the blob's ID and the segment's number, and the last segment is marked in
its associated data. Segments therefore cannot be changed, reordered, cut off or moved between the parts of an upload.

Release 0.3.0 used counter mode without authentication. A marker that is wrapped together with the data key selects the
format, so it cannot be removed to avoid the verification. The master key's ID follows the wrapped key.
"""

import binascii
import contextlib
import hashlib
import os
from base64 import b64decode
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

from plasmacloud.base.errors import ConfigError
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.old_formats import cipher, read_counter_mode
from plasmacloud.lightningstor.records import Blob
from plasmacloud.rpc.bulk import Bytes

KEY_BYTES: Final = 32
BY_SERVER: Final = b"S"
BY_CUSTOMER: Final = b"C"
"""The first byte of a sealed key says which key wraps it."""
SEGMENT_BYTES: Final = 64 << 10
_TAG_BYTES: Final = 16
_STORED_SEGMENT_BYTES: Final = SEGMENT_BYTES + _TAG_BYTES
_GCM_MARKER: Final = b"GCM-64K1"
_KEY_ID_OFFSET: Final = 1 + KEY_BYTES + len(_GCM_MARKER) + 8  # Wrapping adds eight bytes.


class Keyring:
    """The master keys of SSE-S3. The first one wraps new data keys, and the others are kept for reading."""

    def __init__(self, keys: Sequence[bytes] = ()) -> None:
        self._keys = keys
        self.ids = tuple(hashlib.sha256(b"key ID " + key).hexdigest()[:12] for key in keys)

    def new_sealed_key(self) -> bytes:
        return seal(BY_SERVER, self._keys[0]) + self.ids[0].encode()

    def id_for(self, sealed: bytes) -> str:
        """Return the ID of the master key that wraps a data key. Release 0.3.0 recorded none, so the keys are tried."""
        fitting = (name for name, key in zip(self.ids, self._keys, strict=True) if unseal(sealed, key))
        return sealed[_KEY_ID_OFFSET:].decode(errors="replace") or next(fitting, "(unidentified)")

    def unseal(self, sealed: bytes) -> bytes:
        """Return the data key. Raises `S3Error` if no master key fits."""
        for key in self._keys:
            if (found := unseal(sealed, key)) is not None:
                return found
        name = f"master key {sealed[_KEY_ID_OFFSET:].decode(errors='replace')}".rstrip()
        raise S3Error("ServiceUnavailable", f"this server lacks the object's {name}; see --encryption-key-file")


def read_keyring(text: str, source: str) -> Keyring:
    """Parse one key per line, in base64, optionally after ``NAME:`` as for MinIO. Raises `ConfigError`."""
    try:
        keys = [b64decode(line.rpartition(":")[2], validate=True) for line in text.split()]
    except (binascii.Error, ValueError):
        keys = []
    if not keys or any(len(key) != KEY_BYTES for key in keys):
        raise ConfigError(f"{source} must hold keys of 32 bytes in base64", hint="create one: openssl rand -base64 32")
    return Keyring(keys)


def wrapping_of(sealed: bytes) -> tuple[bytes, int, bytes]:
    """Return a sealed key's kind, its length, which shows the data format, and its master key's ID."""
    return sealed[:1], len(sealed), sealed[_KEY_ID_OFFSET:]


def seal(kind: bytes, key: bytes) -> bytes:
    """Return a new data key, wrapped by ``key``."""
    return kind + aes_key_wrap(key, os.urandom(KEY_BYTES) + _GCM_MARKER)


def unseal(sealed: bytes, key: bytes) -> bytes | None:
    """Return the data key followed by its format's marker, or None if ``key`` is not the one that wrapped it."""
    try:
        return aes_key_unwrap(key, sealed[1:_KEY_ID_OFFSET])
    except InvalidUnwrap:
        return None


class Encryptor:
    """Encrypts one blob in the format of its data key."""

    def __init__(self, data_key: bytes, blob_id: bytes) -> None:
        self._counter_mode = cipher(data_key, blob_id) if len(data_key) == KEY_BYTES else None
        self._gcm, self._blob_id = AESGCM(data_key[:KEY_BYTES]), blob_id
        self._pending = bytearray()
        self._segments = 0

    @property
    def tag_bytes(self) -> int:
        """The bytes that authentication has added so far."""
        return self._segments * _TAG_BYTES

    def update(self, piece: Bytes) -> bytes:
        """Return the next encrypted bytes. A segment that may be the last is held back."""
        if self._counter_mode is not None:
            return self._counter_mode.update(piece)
        self._pending += piece
        return b"".join(self._next_segment(last=False) for _ in range((len(self._pending) - 1) // SEGMENT_BYTES))

    def finish(self) -> bytes:
        """Return the rest of the encrypted bytes."""
        return self._next_segment(last=True) if self._pending else b""

    def _next_segment(self, *, last: bool) -> bytes:
        nonce, plain = _nonce(self._blob_id, self._segments), bytes(self._pending[:SEGMENT_BYTES])
        del self._pending[:SEGMENT_BYTES]
        self._segments += 1
        return self._gcm.encrypt(nonce, plain, bytes([last]))


def _nonce(blob_id: bytes, segment: int) -> bytes:
    return blob_id[4:12] + segment.to_bytes(4)


def read_data(
    store: Blobs, blobs: Iterable[Blob], start: int, end: int, data_key: bytes
) -> AsyncGenerator[Bytes, None]:
    """Yield the plain bytes from ``start`` to ``end`` of the concatenated blobs. ``data_key`` may be empty."""
    return _decrypted(store, blobs, start, end, data_key) if data_key else store.read(blobs, start, end)


async def _decrypted(
    store: Blobs, blobs: Iterable[Blob], start: int, end: int, data_key: bytes
) -> AsyncGenerator[Bytes, None]:
    read = read_counter_mode if len(data_key) == KEY_BYTES else _read_verified
    for blob in blobs:
        first, stop = max(0, start), min(end, blob.plain_size)
        if first < stop:
            async with contextlib.aclosing(read(store, blob, first, stop, data_key[:KEY_BYTES])) as pieces:
                async for piece in pieces:
                    yield piece
        start, end = start - blob.plain_size, end - blob.plain_size


async def _read_verified(store: Blobs, blob: Blob, start: int, end: int, key: bytes) -> AsyncGenerator[Bytes, None]:
    """Yield a range of one blob. No byte is yielded before its segment has been verified."""
    gcm, pending = AESGCM(key), bytearray()
    number, stop = start // SEGMENT_BYTES, -(-end // SEGMENT_BYTES)
    stored = store.read([blob], number * _STORED_SEGMENT_BYTES, min(stop * _STORED_SEGMENT_BYTES, blob.size))
    async with contextlib.aclosing(stored) as pieces:
        async for piece in pieces:
            pending += piece
            verified = []
            while number < stop:
                remaining = blob.size - number * _STORED_SEGMENT_BYTES
                if len(pending) < (length := min(remaining, _STORED_SEGMENT_BYTES)):
                    break
                nonce = _nonce(blob.encrypted_as, number)
                try:
                    plain = gcm.decrypt(nonce, bytes(pending[:length]), bytes([length == remaining]))
                except InvalidTag:
                    raise _altered() from None
                del pending[:length]
                verified.append(plain[max(0, start - number * SEGMENT_BYTES) : end - number * SEGMENT_BYTES])
                number += 1
            if verified:
                yield b"".join(verified)
    if number < stop:
        raise _altered()


def _altered() -> S3Error:
    return S3Error("InternalError", "the encrypted object failed authentication: its data was altered on a disk")
