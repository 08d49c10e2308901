"""Large transfers bypass the page cache, and have the same result as buffered ones on any file system."""

import errno
import fcntl
import os
import random

import pytest

from plasmacloud.base.files.uncached import DIRECT_BYTES, read_file_uncached, write_uncached

DATA = random.Random(1).randbytes(DIRECT_BYTES + 5000)


@pytest.fixture
def direct_bytes(monkeypatch):
    """Record the bytes of each transfer in direct mode, which the file system need not support."""
    modes, counts = {}, []

    def counted(original):
        def transfer(descriptor, data, offset):
            count = original(descriptor, data, offset)
            counts.extend([count] if modes.get(descriptor) else [])
            return count

        return transfer

    monkeypatch.setattr(fcntl, "fcntl", lambda descriptor, _, flags: modes.update({descriptor: flags}))
    monkeypatch.setattr(os, "pwrite", counted(os.pwrite))
    monkeypatch.setattr(os, "preadv", counted(os.preadv))
    yield counts
    assert not any(modes.values())


def write_and_compare(path, offset, data):
    with path.open("wb") as file:
        write_uncached(file.fileno(), offset, data)
    assert read_file_uncached(path) == path.read_bytes() == bytes(offset) + data


@pytest.mark.parametrize("offset", [0, 512, 4096])
@pytest.mark.parametrize("length", [1, DIRECT_BYTES - 1, DIRECT_BYTES, DIRECT_BYTES + 1, len(DATA)])
def test_any_range_is_written_and_read_exactly(tmp_path, offset, length):
    write_and_compare(tmp_path / "file", offset, DATA[:length])


@pytest.mark.parametrize(("length", "expected"), [(5000, []), (len(DATA), [DIRECT_BYTES + 4096, len(DATA)])])
def test_only_large_transfers_are_direct(tmp_path, direct_bytes, length, expected):
    write_and_compare(tmp_path / "file", 0, DATA[:length])
    assert direct_bytes == expected


def test_a_file_system_without_direct_io_uses_the_cache(tmp_path, monkeypatch):
    def refuse(_descriptor, _command, flags):
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    write_and_compare(tmp_path / "file", 0, DATA)


def test_short_transfers_are_completed(tmp_path, monkeypatch):
    write, read = os.pwrite, os.preadv
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, at: write(descriptor, data[: 64 << 10], at))
    monkeypatch.setattr(os, "preadv", lambda descriptor, buffers, at: read(descriptor, [buffers[0][:4096]], at))
    write_and_compare(tmp_path / "file", 0, DATA)
