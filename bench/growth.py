"""Growth: what the same changes cost on a full disk, and on one with ten times the data.

The figures of each row should be about equal. The changes are pages of 4 KiB, scattered over the whole disk. To measure
another operation, add a function to `OPERATIONS`, which gets a new disk of each size.
"""

import argparse
import asyncio
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from bench._backup_year import REFERENCE_SHARE, worst_overhead
from bench._filled_disk import MIB, VM, FilledDisk, filled_disk
from bench.harness import busy_machine
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.retention import Retention
from plasmacloud.client import Client
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.snapshots.operations import read_spec

Figures = Iterator[tuple[str, float]]


async def fix_moment(client: Client, since: str = "") -> tuple[str, float]:
    """Return a new checkpoint, and the milliseconds for which a guest would have been frozen."""
    (spec, _), began_s = await read_spec(client, VM), time.monotonic()
    async with open_disk(client, spec, None, since=since) as opened:
        took_ms = (time.monotonic() - began_s) * 1000
        await opened.extents("")  # This makes the checkpoint durable.
        return opened.checkpoint, took_ms


def backup(disk: FilledDisk, pages: int) -> Figures:
    yield "first backup: peak memory (MiB)", disk.back_up().peak_mib
    checkpoint, _ = disk.with_client(fix_moment)
    disk.change(pages)
    yield "freeze (ms)", disk.with_client(lambda client: fix_moment(client, checkpoint))[1]
    cost = disk.back_up()
    (taken,) = asyncio.run(FolderDestination(disk.backups / "vms" / VM).backups())
    yield "next backup: read (MiB)", taken.read_bytes / MIB
    yield "next backup: stored (MiB)", taken.size_bytes / MIB
    yield "next backup: CPU (s)", cost.cpu_s
    yield "next backup: peak memory (MiB)", cost.peak_mib
    disk.change(pages, copied=False)
    cost = disk.restore_in_place()
    yield "restore in place: CPU (s)", cost.cpu_s
    yield "restore in place: peak memory (MiB)", cost.peak_mib
    yield "restore: peak memory (MiB)", disk.restore_as("new")[0].peak_mib


OPERATIONS: Final[dict[str, tuple[Callable[[FilledDisk, int], Figures], int]]] = {"backup": (backup, 1)}
"""Each operation's function, which gets a disk and the number of pages to change, and the replicas that it needs."""


def simulate_year() -> None:
    print("The most stored bytes for each needed byte, in a simulated year of daily backups:")
    for share in (REFERENCE_SHARE, 0.3, 0.1, 0.03, 0.01):
        recent, long = (worst_overhead(share, it) for it in (Retention(), Retention(last=7, weekly=4, monthly=12)))
        print(
            f"{share:6.1%} changes a day: {recent:.2f} with 14 kept; {long:.2f} with 7 daily, 4 weekly and 12 monthly"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="+", default=[256, 2560], metavar="MIB")
    parser.add_argument("--changes", type=int, default=200, metavar="PAGES")
    parser.add_argument("--operations", nargs="+", choices=OPERATIONS, default=[*OPERATIONS])
    parser.add_argument("--year", action="store_true", help="simulate the space that a year of backups takes instead")
    parser.add_argument("--directory", type=Path, help="where to put the data; it needs five times the largest size")
    arguments = parser.parse_args()
    if arguments.year:
        simulate_year()
        return
    if warning := busy_machine():
        print(warning)
    print(f"{'data (MiB)':<38}", *(f"{size:>8}" for size in arguments.sizes))
    for operation, replicas in (OPERATIONS[name] for name in arguments.operations):
        columns = []
        for size_mib in arguments.sizes:
            with filled_disk(arguments.directory, size_mib, replicas) as disk:
                columns.append(dict(operation(disk, arguments.changes)))
        for row in columns[0]:
            print(f"{row:<38}", *(f"{column[row]:8.1f}" for column in columns), flush=True)
