"""File encryption with chunked AES-256-GCM.

Files of any size are processed in constant memory, and any altered, missing, repeated or reordered chunk is detected
(the STREAM construction of Hoang, Reyhanitabar, Rogaway and Vizár, 2015).

::

    "PLASMSEA" (8 bytes), version (1 byte), salt (32 bytes), then chunks of 64 KiB and their tags (16 bytes)

Each file has its own key, derived from the key file and the salt with HKDF-SHA-256. A chunk's nonce is its index in 11
bytes, followed by a byte that is 1 for the last chunk. The last chunk may be shorter.

The first half of the salt is random. The second is an HMAC of the first and of a label, which names the content.
"""

import hmac
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from plasmacloud.base.errors import ConfigError, StorageError, reported_as
from plasmacloud.base.files.durable_file import sync_directory
from plasmacloud.base.files.text_file import decode_text

_MAGIC: Final = b"PLASMSEA"
_VERSION: Final = 1
_SALT_BYTES: Final = 32
_KEY_BYTES: Final = 32
_TAG_BYTES: Final = 16
CHUNK_BYTES: Final = 64 * 1024
HEAD_BYTES: Final = len(_MAGIC) + 1 + _SALT_BYTES
_SEALED_BYTES: Final = CHUNK_BYTES + _TAG_BYTES


class SealBroken(StorageError):
    """The file was altered, is incomplete, or was sealed with another key."""


class OtherKey(SealBroken):
    """Not even the start of the file can be decrypted. If its checksum is right, it needs another key."""


def make_key(path: Path, key: bytes = b"") -> None:
    """Durably create a private file with ``key`` or a new key. Raises `ConfigError` on failure or if it exists."""
    with reported_as(ConfigError, f"cannot create the key file {path}"):
        # `write_durably` would replace an existing key.
        with open(path, "x", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(f"{(key or secrets.token_bytes(_KEY_BYTES)).hex()}\n")
            file.flush()
            os.fdatasync(file.fileno())
        sync_directory(path.parent)


def read_key(path: Path) -> bytes:
    """Read a key file. Raises `ConfigError` if it is unreadable or invalid."""
    try:
        key = parse_key(decode_text(path.read_bytes()))
    except OSError as error:
        raise ConfigError(f"cannot read the key file {path}: {error.strerror}") from error
    except ValueError:
        key = None
    if key is None:
        raise ConfigError(f"{path} is not a valid key file", hint="create one with `plasma backup key FILE`")
    return key


def parse_key(text: str) -> bytes | None:
    """Return the key that a key file with this text holds, or None if it is invalid."""
    try:
        key = bytes.fromhex(text)
    except ValueError:
        return None
    return key if len(key) == _KEY_BYTES else None


def key_check(key: bytes | None) -> str:
    """Return a value that tells keys apart, and from which a key cannot be derived."""
    return "" if not key else hmac.digest(key, b"plasma backup key check", "sha256").hex()[:16]


def seal(plain: BinaryIO, sealed: BinaryIO, key: bytes, label: bytes = b"") -> None:
    """Encrypt ``plain`` into ``sealed``."""
    sealed.writelines(_seal_chunks(iter(lambda: plain.read(CHUNK_BYTES), b""), key, label))


def seal_bytes(plain: bytes, key: bytes, label: bytes) -> bytes:
    """Return what `seal` writes, with fewer copies."""
    chunks = (memoryview(plain)[at : at + CHUNK_BYTES] for at in range(0, len(plain), CHUNK_BYTES))
    return b"".join(_seal_chunks(chunks, key, label))


def _seal_chunks(chunks: Iterator[bytes | memoryview], key: bytes, label: bytes) -> Iterator[bytes]:
    salt = _salt(secrets.token_bytes(_SALT_BYTES // 2), key, label)
    yield _MAGIC + bytes([_VERSION]) + salt
    cipher = _cipher(key, salt)
    chunk, number = next(chunks, b""), 0
    while True:
        following = next(chunks, b"") if len(chunk) == CHUNK_BYTES else b""
        yield cipher.encrypt(_nonce(number, last=not following), chunk, None)
        if not following:
            return
        chunk, number = following, number + 1


def unseal(sealed: BinaryIO, plain: BinaryIO, key: bytes) -> None:
    """Decrypt ``sealed`` into ``plain``. On `SealBroken`, the output so far is authentic but incomplete."""
    head = sealed.read(HEAD_BYTES)
    if not is_sealed(head) or len(head) < HEAD_BYTES:
        raise SealBroken("this file was not encrypted by plasma backup")
    if head[len(_MAGIC)] != _VERSION:
        raise SealBroken("this file was encrypted by a newer release of plasmacloud")
    cipher = _cipher(key, head[-_SALT_BYTES:])
    chunk, number = sealed.read(_SEALED_BYTES), 0
    while True:
        following = sealed.read(_SEALED_BYTES) if len(chunk) == _SEALED_BYTES else b""
        try:
            plain.write(cipher.decrypt(_nonce(number, last=not following), chunk, None))
        except InvalidTag:
            raise (SealBroken if number else OtherKey)(
                "the file was altered, is incomplete, or was encrypted with another key",
                hint="check that --key-file is the key that the backup was made with",
            ) from None
        if not following:
            return
        chunk, number = following, number + 1


def unseal_bytes(sealed: bytes, key: bytes) -> bytes:
    """Return what `unseal` writes, with fewer copies."""
    head, body = sealed[:HEAD_BYTES], memoryview(sealed)[HEAD_BYTES:]
    if not (body and head.startswith(_MAGIC + bytes([_VERSION]))):
        raise SealBroken("the file was altered")
    total = len(body) - -(-len(body) // _SEALED_BYTES) * _TAG_BYTES
    return unseal_span(head, body, key, 0, total, total)


def sealed_span(start: int, end: int) -> tuple[int, int]:
    """Return the offset and the length of the part of an encrypted file that holds these plain bytes."""
    first, stop = start // CHUNK_BYTES, -(-end // CHUNK_BYTES)
    return HEAD_BYTES + first * _SEALED_BYTES, (stop - first) * _SEALED_BYTES


def unseal_span(head: bytes, span: bytes | memoryview, key: bytes, start: int, end: int, total: int) -> bytes:
    """Decrypt the `sealed_span` of a file that begins with ``head`` and has ``total`` plain bytes."""
    cipher, last = _cipher(key, head[-_SALT_BYTES:]), (total - 1) // CHUNK_BYTES
    try:
        plain = b"".join(
            cipher.decrypt(_nonce(number, last=number == last), span[at : at + _SEALED_BYTES], None)
            for number, at in enumerate(range(0, len(span), _SEALED_BYTES), start // CHUNK_BYTES)
        )
    except InvalidTag:
        raise SealBroken("the file was altered") from None
    return plain[start % CHUNK_BYTES :][: end - start]


def has_label(head: bytes, key: bytes, label: bytes) -> bool:
    """Return whether the data that decrypts after ``head`` was sealed with this label."""
    salt = head[HEAD_BYTES - _SALT_BYTES : HEAD_BYTES]
    return hmac.compare_digest(salt, _salt(salt[: _SALT_BYTES // 2], key, label))


def is_sealed(head: bytes) -> bool:
    """Return whether ``head`` is the start of an encrypted file."""
    return head.startswith(_MAGIC)


def _salt(random: bytes, key: bytes, label: bytes) -> bytes:
    return random + hmac.digest(key, b"plasma backup label" + random + label, "sha256")[: _SALT_BYTES // 2]


def _cipher(key: bytes, salt: bytes) -> AESGCM:
    return AESGCM(HKDF(algorithm=SHA256(), length=_KEY_BYTES, salt=salt, info=b"plasma backup").derive(key))


def _nonce(number: int, *, last: bool) -> bytes:
    return number.to_bytes(11, "big") + bytes([last])
