"""Growth: what each long operation costs with more data, on a larger sparse disk, and after a longer outage.

The first of --sizes, --virtual-sizes and --outages make the base case, and each further value makes one more case.
--sizes varies only the operations that copy all data, and --outages only the others. A guest writes scattered pages of
4 KiB meanwhile. `backup` instead changes a fixed number of pages between its steps.

The targets: redundancy returns within 2 times the outage after a reboot, and 3 times after a power cut or on the disk
of 4 TiB. A resync and a second site's catch-up send at most 1.5 bytes for each byte missed, and a rebuild reaches 0.7
times the rate of nbdcopy. They apply to XFS or ext4 on a drive.
"""

import argparse
import asyncio
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from bench._backup_year import REFERENCE_SHARE, worst_overhead
from bench._cluster_size import measure_clusters
from bench._filled_disk import MIB, VM, FilledDisk, filled_disk, replicated_disk
from bench._pool_growth import Figures, PoolOperations
from bench._site_growth import site_catch_up
from bench.harness import BenchError, busy_machine
from plasmacloud.backup.destinations import FolderDestination
from plasmacloud.backup.retention import Retention
from plasmacloud.client import Client
from plasmacloud.vmc.service.disk_reader import open_disk
from plasmacloud.vmc.service.snapshots.operations import read_spec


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


POOL_OPERATIONS: Final = {
    "rebuild": PoolOperations.rebuild,
    "scrub": PoolOperations.scrub,
    "drive-move": PoolOperations.drive_move,
    "full-backup": PoolOperations.full_backup,
    "snapshot": PoolOperations.snapshot,
    "reboot": PoolOperations.reboot,
    "power-cut": PoolOperations.power_cut,
}
"""They share one disk, in this order, because a snapshot would be copied too, and an outage scatters data."""
_SITE: Final = "site-catch-up"
_OUTAGES: Final = ("reboot", "power-cut", _SITE)
_NO_JOURNAL: Final = " without a journal"


def measure_pool(arguments: argparse.Namespace) -> None:
    (size, *sizes), (virtual, *virtuals), (outage, *outages) = (
        arguments.sizes,
        arguments.virtual_sizes,
        arguments.outages,
    )
    rows: dict[str, dict[str, dict[str, float]]] = {
        name: {} for name in (*POOL_OPERATIONS, _SITE) if name in arguments.operations
    }
    copies, catch_ups = [it for it in rows if it not in _OUTAGES], [it for it in rows if it in _OUTAGES]
    if catch_ups:
        require_journal(arguments.directory, max(arguments.virtual_sizes) << 30)
    cases = {"base": ([*rows], size, virtual, outage)}
    cases |= {f"{each} MiB of data": (copies, each, virtual, outage) for each in sizes}
    cases |= {f"{each} GiB disk": ([*rows], size, each, outage) for each in virtuals}
    cases |= {f"{each:g} s outage": (catch_ups, size, virtual, each) for each in outages}
    for case, (names, size_mib, virtual_gib, outage_s) in cases.items():
        for sharing in filter(None, ([it for it in names if it != _SITE], [it for it in names if it == _SITE])):
            with replicated_disk(arguments.directory, size_mib, virtual_gib) as disk:
                operations = PoolOperations(disk, outage_s)
                for name in sharing:
                    run = site_catch_up(disk, outage_s) if name == _SITE else POOL_OPERATIONS[name](operations)
                    rows[name][case] = dict(run)
                    figures = (f"{value:.2f} {head}" for head, value in rows[name][case].items())
                    print(f"{name}, {case}:", "; ".join(figures), file=sys.stderr)
    if rows:
        print(f"The base case has {size} MiB of data on a {virtual} GiB disk, and a {outage:g} s outage.")
        print(f"The pools are on {file_system_of(arguments.directory)}.")
    for names in filter(None, (copies, catch_ups)):
        print_table({f"{name}, {case}": row for name in names for case, row in rows[name].items()})


def file_system_of(directory: Path) -> str:
    mounts = subprocess.check_output(["findmnt", "-no", "SOURCE,FSTYPE", "-vT", directory], text=True, timeout=60)
    source, kind = mounts.split()[-2:]
    if kind in ("tmpfs", "ramfs"):
        return f"{kind}, which is not a drive"
    journal = Path("/sys/fs/ext4", Path(source).resolve().name, "journal_task")
    lacks_journal = journal.exists() and journal.read_text().strip() == "<none>"
    return kind + _NO_JOURNAL * lacks_journal + ", on a loop device" * source.startswith("/dev/loop")


def require_journal(directory: Path, virtual_bytes: int) -> None:
    """Refuse a file system on which scattered writes would make syncs fail, also those of other programs.

    ext4 preallocates 8 MiB around each write to a hole of a large file, and `df` counts that space as free. Once all
    of it is taken, allocations compete for the space that ext4 takes back, and only a journal makes a sync retry them.
    """
    if _NO_JOURNAL in file_system_of(directory) and 3 * virtual_bytes > shutil.disk_usage(directory).free:
        raise BenchError(
            f"{directory} is on ext4{_NO_JOURNAL}, where scattered writes to so large a disk fail with ENOSPC",
            hint="set --directory or TMPDIR to XFS or to ext4 with a journal, or choose smaller --virtual-sizes",
        )


def measure_backups(arguments: argparse.Namespace) -> None:
    rows: dict[str, dict[str, float]] = {}
    for size_mib in arguments.sizes:
        with filled_disk(arguments.directory, size_mib) as disk:
            for name, value in backup(disk, arguments.changes):
                rows.setdefault(name, {})[f"{size_mib} MiB of data"] = value
    print_table(rows)


def print_table(rows: dict[str, dict[str, float]]) -> None:
    """Print a Markdown table that is also aligned in a terminal."""
    heads = list(dict.fromkeys(head for row in rows.values() for head in row))
    lines = [["operation", *heads]]
    for name, row in rows.items():
        lines.append([name, *(f"{row[it]:.{2 if row[it] < 10 else 0}f}" if it in row else "" for it in heads)])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    first, *others = ("|" + " |".join(map(str.ljust, line, widths)) + "|" for line in lines)
    print("", first, "|---" * len(widths) + "|", *others, "", sep="\n", flush=True)


def simulate_year() -> None:
    print("The most stored bytes for each needed byte, in a simulated year of daily backups:")
    for share in (REFERENCE_SHARE, 0.3, 0.1, 0.03, 0.01):
        recent, long = (worst_overhead(share, it) for it in (Retention(), Retention(last=7, weekly=4, monthly=12)))
        print(
            f"{share:6.1%} changes a day: {recent:.2f} with 14 kept; {long:.2f} with 7 daily, 4 weekly and 12 monthly"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs="+", default=[100, 400], metavar="MIB")
    parser.add_argument("--changes", type=int, default=200, metavar="PAGES")
    parser.add_argument("--virtual-sizes", type=int, nargs="+", default=[4, 4096], metavar="GIB")
    parser.add_argument("--outages", type=float, nargs="+", default=[3, 10], metavar="SECONDS")
    parser.add_argument(
        "--operations", nargs="+", choices=(names := [*POOL_OPERATIONS, _SITE, "backup", "cluster"]), default=names
    )
    parser.add_argument("--hosts", type=int, nargs="+", default=[5, 50], help="for `cluster`: hosts of 40 VMs each")
    parser.add_argument("--year", action="store_true", help="simulate the space that a year of backups takes instead")
    parser.add_argument(
        "--directory",
        type=Path,
        default=os.environ.get("TMPDIR") or "/var/tmp",
        help="where to put the data, about 4 GiB (default: TMPDIR or /var/tmp)",
    )
    arguments = parser.parse_args()
    if arguments.year:
        simulate_year()
        return
    if warning := busy_machine():
        print(warning)
    measure_pool(arguments)
    if "backup" in arguments.operations:
        measure_backups(arguments)
    if "cluster" in arguments.operations:
        print_table(measure_clusters(arguments.directory, arguments.hosts))
