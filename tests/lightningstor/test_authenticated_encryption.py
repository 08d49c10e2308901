"""Encrypted data reads back in any range, and fails if it was altered."""

import asyncio
import itertools
import random

import pytest
from cryptography.hazmat.primitives.keywrap import aes_key_wrap

from plasmacloud.lightningstor.encryption import SEGMENT_BYTES, Encryptor, Keyring, read_data
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.old_formats import cipher
from plasmacloud.lightningstor.records import Blob

KEYS = Keyring([bytes(32)])
KEY = KEYS.unseal(KEYS.new_sealed_key())
BLOB_ID = bytes(range(16))
DATA = random.Random(1).randbytes(3 * SEGMENT_BYTES)
STORED_SEGMENT = SEGMENT_BYTES + 16


def encrypt(data, key=KEY, blob_id=BLOB_ID):
    encryptor = Encryptor(key, blob_id)
    pieces = [encryptor.update(data[at : at + 70_000]) for at in range(0, len(data), 70_000)]
    stored = b"".join([*pieces, encryptor.finish()])
    return Blob(blob_id, len(stored), False, encryptor.tag_bytes), stored


def decrypt(blob, stored, start, end, key=KEY):
    class Disk:
        async def read(self, _blobs, first, stop):
            for at in range(first, stop, 50_000):
                yield stored[at : min(stop, at + 50_000)]

    async def read():
        return b"".join([piece async for piece in read_data(Disk(), [blob], start, end, key)])

    return asyncio.run(read())


@pytest.mark.parametrize("size", [0, 1, SEGMENT_BYTES, SEGMENT_BYTES + 1, len(DATA)])
def test_every_range_reads_back(size):
    blob, stored = encrypt(DATA[:size])
    assert blob.plain_size == size
    for start, end in itertools.combinations([0, 1, SEGMENT_BYTES, SEGMENT_BYTES + 1, len(DATA)], 2):
        assert decrypt(blob, stored, start, end) == DATA[:size][start:end]


def test_changed_reordered_foreign_and_truncated_data_is_detected():
    blob, stored = encrypt(DATA)
    first, second, third = (stored[at : at + STORED_SEGMENT] for at in range(0, len(stored), STORED_SEGMENT))
    for record, altered in (
        (blob, bytes([stored[0] ^ 1]) + stored[1:]),
        (blob, second + first + third),
        (blob, encrypt(DATA, blob_id=bytes(16))[1]),
        (blob, first + second),
        (Blob(BLOB_ID, STORED_SEGMENT, False, 16), first),
    ):
        with pytest.raises(S3Error, match="failed authentication"):
            decrypt(record, altered, 0, record.plain_size)


def test_an_upload_that_release_0_3_began_is_continued_in_its_format():
    sealed = b"S" + aes_key_wrap(bytes(32), DATA[:32])
    key = KEYS.unseal(sealed)
    blob, stored = encrypt(DATA, key)
    assert stored == cipher(key, BLOB_ID).update(DATA)
    assert decrypt(blob, stored, 7, 99, key) == DATA[7:99]


def test_the_error_names_the_missing_master_key():
    with pytest.raises(S3Error, match=KEYS.ids[0]):
        Keyring([bytes(range(32))]).unseal(KEYS.new_sealed_key())
