"""VM disks as an installed cluster runs them, beside nbdkit and Ceph RBD.

One `qemu-nbd` for each disk stands in for a guest's QEMU. It opens the disk with the driver that a VM would use, and
fio drives it through a Unix socket. Everything runs on this machine and on one drive. The systems are:

  pool    replicated, with TLS to the guest and between the servers; one server is the primary of all disks
  local   the same pool, with the guest on the primary's machine and therefore on its Unix socket
  nbdkit  one unreplicated NBD server in C, with the same TLS
  ceph    RBD with as many replicas, with encrypted connections and without a client cache
  file    a local file, without any server (only if --systems names it)

Each cell has the requests per second, and the CPU time per request of the servers and of QEMU. Reads come from a
cache unless the row says otherwise. The pool computes checksums long after a write, which would be charged to later
rows, so that work is held back unless you pass --checksums. It costs one SHA-256 of each changed 64 KiB per replica.

--systems and --loads select a part of the run.
"""

import argparse
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

from bench._disk_systems import SYSTEMS, Disk, System, make_certificates
from bench.harness import BenchError, busy_machine, process_cpu_s

_SMALL_BYTES: Final = 256 << 20
_NEIGHBOUR_BYTES: Final = 16 << 20
_WRITE: Final = "--rw=randwrite --bs=4k --iodepth=32"
_READ: Final = "--rw=randread --bs=4k --iodepth=32"
_COMMIT: Final = "--rw=randwrite --bs=4k --iodepth=1 --fsync=1"
_BULK: Final = "--rw=write --bs=1m --iodepth=4"
_PROGRAMS: Final = {"nbdkit": ["nbdkit"], "ceph": ["ceph-mon", "ceph-osd", "rbd"]}


class Load(NamedTuple):
    title: str
    options: str
    disks: int = 1
    size_bytes: int = _SMALL_BYTES
    sparse: bool = False
    uncached: bool = False
    bulk_writers: int = 0


LOADS: Final = {
    "commit": Load("4 KiB write and flush, depth 1", _COMMIT),
    "commit-deep": Load("4 KiB write and flush, depth 32", f"{_WRITE} --fsync=1"),
    "write": Load("4 KiB write, depth 32", _WRITE),
    "read-single": Load("4 KiB read, depth 1", "--rw=randread --bs=4k --iodepth=1"),
    "read": Load("4 KiB read, depth 32", _READ),
    "bulk-write": Load("1 MiB write, depth 4", _BULK),
    "bulk-read": Load("1 MiB read, depth 4", "--rw=read --bs=1m --iodepth=4"),
    "database": Load("commits beside two bulk writers", _COMMIT, bulk_writers=2),
    "uncached": Load("4 KiB uncached read, depth 32", _READ, uncached=True),
    "write-8": Load("4 KiB write, 8 disks in total", _WRITE, 8, _NEIGHBOUR_BYTES),
    "read-8": Load("4 KiB read, 8 disks in total", _READ, 8, _NEIGHBOUR_BYTES),
    "write-32": Load("4 KiB write, 32 disks in total", _WRITE, 32, _NEIGHBOUR_BYTES),
    "read-32": Load("4 KiB read, 32 disks in total", _READ, 32, _NEIGHBOUR_BYTES),
    "sparse": Load("4 KiB write, empty disk of 4 GiB", _WRITE, size_bytes=4 << 30, sparse=True),
    "large": Load("4 KiB write, empty disk of 1 TiB", _WRITE, size_bytes=1 << 40, sparse=True),
}


class Result(NamedTuple):
    rate: float
    server_us: float
    qemu_us: float

    def cell(self, load: Load) -> str:
        cpu = "" if load.bulk_writers else f"; {self.server_us:,.0f} + {self.qemu_us:,.0f} µs"
        return f"{self.rate:,.0f}{cpu}"


def fio(jobs: list[tuple[Disk, str]], *options: str) -> list[tuple[int, float]]:
    """Run the jobs at once. Return the number of reads and writes of each, and the seconds that they took."""
    argv = ["fio", "--output-format=json", "--ioengine=nbd", "--thread", "--randrepeat=0", *options]
    for disk, job_options in jobs:
        argv += ["--name=disk", f"--uri={disk.uri}", f"--size={disk.size_bytes}", *job_options.split()]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=600)
    if done.returncode:
        raise BenchError("fio failed", hint=done.stderr[-500:])
    reports = json.loads(done.stdout[done.stdout.index("{") :])["jobs"]
    return [(job["read"]["total_ios"] + job["write"]["total_ios"], job["job_runtime"] / 1000) for job in reports]


def measure(system: System, load: Load, seconds: float) -> Result:
    disks, new = system.disks(load.disks + load.bulk_writers, load.size_bytes)
    if new and not load.sparse:  # No other load should measure allocation.
        fio([(disk, _BULK) for disk in new], "--end_fsync=1")
    system.sync()
    options = [f"--runtime={round(seconds * 1000)}ms"]
    if load.uncached:  # fio then reads no block twice.
        system.drop_caches()
    else:
        options += ["--time_based", "--norandommap"]
    jobs = [(disk, load.options if index < load.disks else _BULK) for index, disk in enumerate(disks)]
    processes = system.server_pids(), [disk.qemu_pid for disk in disks]
    before_s = [sum(map(process_cpu_s, pids)) for pids in processes]
    counts, durations_s = zip(*fio(jobs, *options)[: load.disks], strict=True)
    server_s, qemu_s = (sum(map(process_cpu_s, pids)) - was for pids, was in zip(processes, before_s, strict=True))
    return Result(sum(counts) / max(durations_s), server_s / sum(counts) * 1e6, qemu_s / sum(counts) * 1e6)


def run(name: str, directory: Path, pki: Path | None, arguments: argparse.Namespace) -> dict[Load, Result]:
    """Measure one system while no other runs."""
    results = {}
    with contextlib.ExitStack() as stack:
        own_directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        system = SYSTEMS[name](stack, own_directory, pki, arguments.replicas, checksums=arguments.checksums)
        for load in (load for key, load in LOADS.items() if key in arguments.loads):
            rounds = [measure(system, load, arguments.seconds) for _ in range(arguments.rounds)]
            results[load] = Result(*map(statistics.median, zip(*rounds, strict=True)))
            print(f"{name:<7} {load.title:<34} {results[load].cell(load)}", flush=True)
        print(f"{name:<7} {system.describe_memory()}", flush=True)
    return results


def print_table(results: dict[str, dict[Load, Result]]) -> None:
    print(f"\n| load | {' | '.join(results)} |\n|---|{'---|' * len(results)}")
    for load in next(iter(results.values())):
        print(f"| {load.title} | {' | '.join(each[load].cell(load) for each in results.values())} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replicas", type=int, default=2, choices=(1, 2, 3))
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each load on each system")
    parser.add_argument("--rounds", type=int, default=1, choices=range(1, 10), metavar="N", help="report medians")
    parser.add_argument("--directory", type=Path, help="where to put the data; use a real disk")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=["pool", "local", "nbdkit", "ceph"])
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--no-ceph", action="store_true", help="leave out Ceph")
    parser.add_argument("--checksums", action="store_true", help="let the pool compute checksums at its default rate")
    parser.add_argument("--no-tls", action="store_true", help="use no encryption in any system")
    arguments = parser.parse_args()
    names = [name for name in arguments.systems if name != "ceph" or not arguments.no_ceph]
    if not names:
        parser.error("--no-ceph leaves no system to measure")
    needed = ["fio", "qemu-nbd", *(program for name in names for program in _PROGRAMS.get(name, ()))]
    if missing := [program for program in needed if not shutil.which(program)]:
        packages = "fio nbdkit qemu-utils qemu-block-extra ceph-mon ceph-osd ceph-common"
        raise BenchError(f"not found: {', '.join(missing)}", hint=f"on Debian: apt-get install {packages}")
    if warning := busy_machine():
        print(warning)
    print(f"{os.cpu_count()} cores, {arguments.replicas} replicas, {'without' if arguments.no_tls else 'with'} TLS")
    with tempfile.TemporaryDirectory(dir=arguments.directory) as temporary:
        directory = Path(temporary).resolve()
        pki = None if arguments.no_tls else make_certificates(directory / "pki")
        print_table({name: run(name, directory, pki, arguments) for name in names})
