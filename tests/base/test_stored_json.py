"""Records that may be missing or damaged."""

import msgspec
import pytest

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import KeyValue


class Record(msgspec.Struct):
    name: str


@pytest.mark.parametrize("wrap", [bytes, bytearray, lambda value: KeyValue(b"key", value, 1, 1, 1, 0)])
def test_a_record_is_decoded_from_bytes_and_from_a_key(wrap):
    assert decode_or_none(wrap(b'{"name": "a"}'), Record) == Record("a")


@pytest.mark.parametrize("stored", [None, b"", b"{", b'{"name": 1}', b'{"name": "\xff"}'])
def test_a_missing_or_damaged_record_is_none(stored):
    assert decode_or_none(stored, Record) is None
