"""After a power cut during a live restore, each block that counts as arrived has its data, and stays arrived."""

import secrets
from unittest.mock import patch

import pytest
from disk_rig import open_files
from replica_rig import BLOCK, OPEN, checksum, write

from plasmacloud.vmc.model.live_restores import ARRIVALS
from plasmacloud.vmc.storage.builtin.engine import volume_checksums
from plasmacloud.vmc.storage.builtin.engine.arrivals import HEADER_BYTES, Arrivals, begin_restore
from plasmacloud.vmc.storage.shared.block_crcs import CRC_BYTES
from plasmacloud.vmc.storage.shared.nbd import wire

BLOCKS = 3


@pytest.fixture
def group(crashes):
    """Return a disk that has an empty map, and an "o" at the start of each block."""
    files = open_files(crashes.root)
    volumes = files.create("", BLOCKS * BLOCK), files.create(ARRIVALS, 2 * HEADER_BYTES)
    assert not write(files.group, 0, BLOCKS * block("o"))
    checksum(*volumes)
    return files.group


def block(letter):
    return letter.encode().ljust(BLOCK, b"\0")


def load(group):
    (arrivals := Arrivals(group, lambda: None))._load()  # `load` would retry a failure for ever.
    return arrivals


def begin(group, name):
    begin_restore(group, OPEN, name, [""])
    return load(group)


def write_as_guest(arrivals, group):
    arrivals.write(OPEN, "", group.volumes[""], (wire.WRITE, 0, 0, BLOCK, block("g")), bool)


def recover(crashes):
    """Return the restore's name and each block's first byte, with "?" for a missing block and a dot for zero."""
    with patch.object(volume_checksums, "boot_id", return_value=secrets.token_hex(4)):
        arrivals = load(group := open_files(crashes.root).group)
        return arrivals.state, "".join(
            "?" if arrivals.still_missing("", [(at, BLOCK)]) else group.volumes[""].read(at, 1).decode()
            for at in range(0, BLOCKS * BLOCK, BLOCK)
        ).replace("\0", ".")


def test_a_restore_is_durable_once_it_has_begun_or_a_restarted_server_has_found_it(crashes, group):
    with crashes.recording(("", "ooo")):
        begin_restore(group, OPEN, "first", [""])
        crashes.acknowledge(("first", "???"))
    crashes.verify(lambda: recover(crashes))
    crashes.verify_restarts(lambda: recover(crashes))


def test_a_guests_write_and_a_fill_survive_together_with_their_bits(crashes, group):
    arrivals = begin(group, "first")
    with crashes.recording(("first", "???")):
        write_as_guest(arrivals, group)
        crashes.acknowledge(("first", "g??"))
        arrivals.fill("", [(BLOCK, BLOCK)], block("b"))
        crashes.acknowledge(("first", "gb?"))
    crashes.verify(lambda: recover(crashes))


def test_a_hole_arrives_without_a_write_only_once_it_is_durable(crashes, group):
    size_bytes = BLOCK // CRC_BYTES * BLOCK  # The CRCs must become a hole too, which needs a whole page of them.
    group.grow(group.volumes[""], size_bytes)
    arrivals = begin(group, "first")
    with crashes.recording(("first", "???")):
        assert not group.write(OPEN, group.volumes[""], 0, size_bytes, None, int)
        assert arrivals.list_missing("", 0, size_bytes, is_empty=True)[0] == []
        crashes.acknowledge(("", "..."))
    crashes.verify(lambda: recover(crashes))


def test_a_second_restore_never_mixes_its_map_with_that_of_the_first(crashes, group):
    write_as_guest(begin(group, "first"), group)
    with crashes.recording(("first", "g??")):
        begin_restore(group, OPEN, "second", [""])
        crashes.acknowledge(("second", "???"))
    between = ("", "goo")  # No guest runs in this state, because the server repeats an unfinished `begin_restore`.
    crashes.verify(lambda: recover(crashes), lambda allowed, it: it in allowed or (len(allowed) > 1 and it == between))
