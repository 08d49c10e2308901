"""Which copy of a ticker's disk the lab keeps as evidence."""

import gzip
import struct
from pathlib import Path
from unittest.mock import Mock

from plasmacloud.guests.ticker import DISK_BYTES, MAGIC, SECTOR_BYTES, STATE_SECTOR
from plasmacloud.lab.targets.vmc.ticker_reader import Ticks


def disk_at(counter: int) -> bytes:
    return (bytes(STATE_SECTOR * SECTOR_BYTES) + struct.pack("<3I", MAGIC, counter, 1)).ljust(DISK_BYTES, b"\0")


def test_the_primary_replica_is_kept_even_if_a_replica_under_resync_looks_newer(tmp_path: Path) -> None:
    resyncing, primary = tmp_path / "h1", tmp_path / "h2"
    for directory, counter in ((resyncing, 8), (primary, 7)):
        directory.mkdir()
        (directory / "vm1-0.raw").write_bytes(disk_at(counter))
    for served_from, counter in ((primary, 7), (None, 8)):
        ticks = Ticks(("vm1",), (resyncing, primary), lambda _: "h1", {"vm1": served_from}.get, Mock())
        ticks.keep_disk("vm1", tmp_path / "kept.gz")
        assert gzip.decompress((tmp_path / "kept.gz").read_bytes()) == disk_at(counter)
