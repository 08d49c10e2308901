"""Backups and restores of a VM beside restic: the time for incompressible data on one replica, without TLS.

Both programs encrypt, and restic reads its first backup again, as `plasma backup run` does. Our times include a backup
and a test restore of the store, so a small --size favours restic. A restore in place is compared with restic's full
restore. Every command ends with a sync, and the restored disks are compared with the original. Live restores are timed
until a real guest runs, on three machines with two replicas. Single files are fetched from ext4 and from XFS on LVM.
The first listing includes the boot of the appliance, but not its build, which happens once.
"""

import argparse
import asyncio
import shutil
from pathlib import Path

from bench._file_restore import show_file_restores
from bench._filled_disk import PAGE_BYTES, filled_disk, measure
from bench._live_restore import show_live_restores
from bench.harness import BenchError, busy_machine


def show(operation: str, ours_s: float, peer_s: float) -> None:
    print(f"{operation:<32}{ours_s:6.1f} s; restic {peer_s:5.1f} s; {peer_s / ours_s:5.2f} times as fast", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=2048, metavar="MIB", help="the size of the disk, which is full")
    parser.add_argument("--directory", type=Path, help="where to put the data; it needs six times its size")
    only = parser.add_mutually_exclusive_group().add_argument
    only("--only-disks", action="store_true", help="measure only the backups and restores beside restic")
    only("--only-live", action="store_true", help="measure only the live restores")
    only("--only-files", action="store_true", help="measure only the restores of single files")
    arguments = parser.parse_args()
    if arguments.size < 10:
        parser.error("--size must be at least 10 MiB")
    if not (arguments.only_live or arguments.only_files) and not shutil.which("restic"):
        raise BenchError("restic is not installed")
    if warning := busy_machine():
        print(warning)
    if not (arguments.only_live or arguments.only_disks):
        show_file_restores(arguments.directory, arguments.size)
    if not (arguments.only_files or arguments.only_disks):
        asyncio.run(show_live_restores(arguments.directory, arguments.size))
    if arguments.only_live or arguments.only_files:
        return
    with filled_disk(arguments.directory, arguments.size) as disk:

        def restic(*words: object) -> float:
            return measure("restic", "--no-cache", "-r", disk.directory / "restic", "-p", disk.key, *words).seconds

        restic("init")
        show("first backup", disk.back_up().seconds, restic("backup", disk.copy) + restic("check", "--read-data"))
        disk.change(pages := disk.size_bytes // PAGE_BYTES // 1000)
        show("backup of 0.1 % changes", disk.back_up().seconds, restic("backup", disk.copy))
        restore_s = restic("restore", "latest", "--target", disk.directory / "restored")
        shutil.rmtree(disk.directory / "restored")
        disk.change(pages, copied=False)
        show("restore in place of 0.1 %", disk.restore_in_place().seconds, restore_s)
        cost, creation_s = disk.restore_as("new")
        show("restore", cost.seconds, restore_s)
        show("restore, until the VM can start", cost.seconds + creation_s, restore_s)
