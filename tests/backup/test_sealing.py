"""Encrypted files are decrypted unchanged or refused."""

import io

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from plasmacloud.backup.encryption import CHUNK_BYTES, SealBroken, make_key, read_key, seal, unseal, unseal_bytes
from plasmacloud.base.errors import ConfigError

KEY, OTHER = b"k" * 32, b"o" * 32
HEAD = 8 + 1 + 32
WHOLE = CHUNK_BYTES + 16


def sealed(data: bytes) -> bytes:
    output = io.BytesIO()
    seal(io.BytesIO(data), output, KEY)
    return output.getvalue()


def opened(data: bytes, key: bytes = KEY) -> bytes:
    output = io.BytesIO()
    unseal(io.BytesIO(data), output, key)
    return output.getvalue()


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES])
def test_data_of_any_size_round_trips_through_encryption(size: int) -> None:
    data = bytes(range(256)) * (size // 256 + 1)
    assert opened(sealed(data[:size])) == data[:size]


@settings(max_examples=60, deadline=None)
@given(st.data())
def test_a_flipped_bit_or_truncation_is_detected(data: st.DataObject) -> None:
    whole = sealed(b"secret " * 30_000)
    at = data.draw(st.integers(0, len(whole) - 1))
    bit = 1 << data.draw(st.integers(0, 7))
    with pytest.raises(SealBroken):
        opened(whole[:at] + bytes([whole[at] ^ bit]) + whole[at + 1 :])
    with pytest.raises(SealBroken):
        opened(whole[:at])


def test_reordered_and_foreign_chunks_are_detected() -> None:
    one, other = sealed(b"1" * 3 * CHUNK_BYTES), sealed(b"2" * 3 * CHUNK_BYTES)
    first, second, last = (one[HEAD + at * WHOLE : HEAD + (at + 1) * WHOLE] for at in range(3))
    for wrong in (second + first + last, first + last, first + second, first + second + last + last):
        with pytest.raises(SealBroken):
            opened(one[:HEAD] + wrong)
    with pytest.raises(SealBroken):
        opened(one[:HEAD] + other[HEAD:])


def test_a_wrong_key_or_unencrypted_data_is_refused() -> None:
    with pytest.raises(SealBroken, match="another key"):
        opened(sealed(b"secret"), OTHER)
    with pytest.raises(SealBroken, match="not encrypted"):
        opened(b"PLASMSNP and so on")


def test_a_key_file_is_private_validated_and_never_overwritten(tmp_path) -> None:
    path = tmp_path / "key"
    make_key(path)
    assert path.stat().st_mode & 0o777 == 0o600
    assert len(read_key(path)) == 32
    with pytest.raises(ConfigError, match="exists"):
        make_key(path)
    path.write_text("not a key")
    with pytest.raises(ConfigError, match="is not a valid key file"):
        read_key(path)


@pytest.mark.parametrize("size_bytes", [1, CHUNK_BYTES, 2 * CHUNK_BYTES + 1])
def test_unseal_bytes_returns_the_data_and_rejects_truncation_and_another_header(size_bytes):
    seal(io.BytesIO(b"x" * size_bytes), output := io.BytesIO(), KEY)
    sealed, first = output.getvalue(), HEAD + WHOLE
    assert unseal_bytes(sealed, KEY) == b"x" * size_bytes
    cuts = {0, HEAD, first, first + 1, first + 16, len(sealed) - 1}
    for altered in (*(sealed[:cut] for cut in cuts if cut < len(sealed)), b"X" + sealed[1:], sealed + bytes(16)):
        with pytest.raises(SealBroken):
            unseal_bytes(altered, KEY)
