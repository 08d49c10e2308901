"""Replica resync: the time and memory that the same change takes on a small and on a large disk.

Each sparse disk holds the same amount of data, spread over its whole size. Its secondary is stopped, scattered chunks
are overwritten, and the secondary is started again. The rate limit is off. The peer in this comparison is the other
disk size: the two rows should be about equal.
"""

import argparse
import os
import random
import re
import tempfile
from pathlib import Path
from typing import Final

from bench._disk_servers import Pool
from bench.harness import BenchError, busy_machine
from plasmacloud.base.address import parse_address
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.builtin.engine.link import Link, dial
from plasmacloud.vmc.storage.shared.chunks import CHUNK_BYTES
from plasmacloud.vmc.storage.shared.nbd import wire

_PLACES: Final = 512
_PLACE_BYTES: Final = 1 << 20


def write(export: Export, offsets: list[int], length: int) -> None:
    channel = dial(parse_address(export.address, what="the pool"), export.name, None)
    link = Link(channel, lambda _: None, strict=False)
    for offset in offsets:
        link.ask(wire.WRITE, offset, length, os.urandom(length)).get()
    link.ask(wire.FLUSH).get()
    link.release()


def peak_mib(pid: int) -> float:
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) / 1024 if found else 0.0


def run(directory: Path, size_gib: int, changed_mib: int) -> None:
    with Pool(directory, 2, "--resync-rate", "0", "--overcommit", "1000").running() as pool:
        export = pool.create("disk", size_gib << 30)
        secondary = next(server for address, server in pool.servers.items() if address != export.address)
        places = list(range(0, size_gib << 30, (size_gib << 30) // _PLACES))
        write(export, places, _PLACE_BYTES)
        chunks = [place + offset for place in places for offset in range(0, _PLACE_BYTES, CHUNK_BYTES)]
        # The first resync only ends with a checkpoint, which would otherwise take five minutes to come.
        for changed in ([], random.Random(1).sample(chunks, (changed_mib << 20) // CHUNK_BYTES)):
            secondary.stop()
            pool.wait("disk", lambda copies: not copies.in_sync)
            write(export, changed, CHUNK_BYTES)
            secondary.start()
            pool.wait("disk", lambda copies: copies.in_sync)
        log = pool.logs[export.address].read_text()
        found = re.findall(r'finished a replica resync.*compared="(.*?)" sent="(.*?)" s=(\S+)', log)
        if not found:
            raise BenchError("the primary logged no resync")
        memory = " and ".join(f"{peak_mib(each.pid):.0f}" for each in (pool.servers[export.address], secondary))
        compared, sent, seconds = found[-1]
        print(f"{size_gib:>4} GiB: compared {compared}, sent {sent} in {seconds} s; peak memory {memory} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="+", default=[50, 500], metavar="GIB")
    parser.add_argument("--changed", type=int, default=64, choices=range(1, _PLACES + 1), metavar="MIB")
    parser.add_argument("--directory", type=Path, help="where to put the data; use a real disk")
    arguments = parser.parse_args()
    if warning := busy_machine():
        print(warning)
    for size_gib in arguments.sizes:
        with tempfile.TemporaryDirectory(dir=arguments.directory) as directory:
            run(Path(directory), size_gib, arguments.changed)
