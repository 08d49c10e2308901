"""VM disks as an installed cluster runs them, beside nbdkit and Ceph RBD.

One `qemu-nbd` for each disk stands in for a guest's QEMU. It opens the disk with the driver that a VM would use, and
fio drives it through a Unix socket. Everything runs on this machine and on one drive. The systems are:

  pool    replicated, with TLS to the guest and between the servers; one server is the primary of all disks
  local   the same pool, with the guest on the primary's machine and therefore on its Unix socket
  nbdkit  one unreplicated NBD server in C, with the same TLS
  ceph    RBD with as many replicas, with encrypted connections and without a client cache
  file    a local file, without any server (only if --systems names it)

The systems take turns in each round of a load, because the speed of a shared machine drifts. Each cell has the median
requests per second, and the median CPU time per request of the servers, with their workers, and of QEMU. Reads come
from a cache unless the row says otherwise. The pool runs compiled modules, as the package does, and its figures
include the checksums of all writes and reads.

All disks are write-back, as those of a VM are. --systems and --loads select a part of the run. --baseline adds the
pool of another checkout, such as that of the last release.
"""

import argparse
import contextlib
import functools
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

from bench._disk_systems import SYSTEMS, Disk, System, make_certificates
from bench.harness import BenchError, busy_machine, compile_nodes, process_cpu_s
from plasmacloud.base.compiled import will_compiled_be_used

_SMALL_BYTES: Final = 256 << 20
_NEIGHBOUR_BYTES: Final = 16 << 20
_FILLED_AT_ONCE: Final = 8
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
    duration_factor: int = 1


LOADS: Final = {
    "commit": Load("4 KiB write and flush, depth 1", _COMMIT),
    "commit-deep": Load("4 KiB write and flush, depth 32", f"{_WRITE} --fsync=1"),
    "write": Load("4 KiB write, depth 32", _WRITE),
    "read-single": Load("4 KiB read, depth 1", "--rw=randread --bs=4k --iodepth=1"),
    "read": Load("4 KiB read, depth 32", _READ),
    "bulk-write": Load("1 MiB write, depth 4", _BULK),
    "bulk-read": Load("1 MiB read, depth 4", "--rw=read --bs=1m --iodepth=4"),
    "database": Load("commits beside two bulk writers", _COMMIT, bulk_writers=2, duration_factor=3),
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
    primary_us: float
    qemu_us: float
    bulk_mibps: float

    def cell(self, load: Load) -> str:
        if load.bulk_writers:
            return f"{self.rate:,.0f} beside {self.bulk_mibps:,.0f} MiB/s"
        return f"{self.rate:,.0f}; {self.server_us:,.0f} + {self.qemu_us:,.0f} µs"


Results = dict[Load, dict[str, Result]]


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
    for first in range(0, 0 if load.sparse else len(new), _FILLED_AT_ONCE):  # No other load should measure allocation.
        fio([(disk, _BULK) for disk in new[first : first + _FILLED_AT_ONCE]], "--end_fsync=1")
    options = [f"--runtime={round(seconds * load.duration_factor * 1000)}ms"]
    if load.uncached:  # fio then reads no block twice.
        system.drop_caches()
    else:
        options += ["--time_based", "--norandommap"]
        for disk in disks if "read" in load.options else ():
            system.fill_cache(disk)
    jobs = [(disk, load.options if index < load.disks else _BULK) for index, disk in enumerate(disks)]
    processes = [*system.server_pids(), [disk.qemu_pid for disk in disks]]
    before_s = [sum(map(process_cpu_s, pids)) for pids in processes]
    reports = fio(jobs, *options)
    used_s = [sum(map(process_cpu_s, pids)) - was for pids, was in zip(processes, before_s, strict=True)]
    system.sync()
    counts, durations_s = zip(*reports[: load.disks], strict=True)
    *servers_us, qemu_us = (each / sum(counts) * 1e6 for each in used_s)
    bulk_mibps = sum(count / duration_s for count, duration_s in reports[load.disks :])
    return Result(sum(counts) / max(durations_s), sum(servers_us), sum(servers_us[:1]), qemu_us, bulk_mibps)


def run(systems: dict[str, System], arguments: argparse.Namespace) -> Results:
    results: Results = {}
    for load in (load for key, load in LOADS.items() if key in arguments.loads):
        rounds: dict[str, list[Result]] = {name: [] for name in systems}
        for name in [*systems] * arguments.rounds:
            try:
                rounds[name].append(measure(systems[name], load, arguments.seconds))
            except BenchError as error:
                hint = f"{error.hint}\n{systems[name].logged_problems()}"
                raise BenchError(f"{name}, {load.title}: {error}", hint=hint) from error
        results[load] = {}
        for name, samples in rounds.items():
            results[load][name] = median = Result(*map(statistics.median, zip(*samples, strict=True)))
            rates = " ".join(f"{sample.rate:,.0f}" for sample in samples)
            print(f"{load.title:<34} {name:<7} {median.cell(load):<28} rounds: {rates}", flush=True)
    return results


def print_comparison(names: list[str], results: Results) -> None:
    peers = [name for name in ("ceph", "baseline") if {"pool", name} <= {*names}]
    heads = [*names, *(f"pool / {peer}" for peer in peers)]
    print(f"\n| load | {' | '.join(heads)} |\n|---|{'---|' * len(heads)}")
    for load, row in results.items():
        ratios = [f"{row['pool'].rate / row[peer].rate:.2f}" for peer in peers]
        print(f"| {load.title} | {' | '.join([*(row[name].cell(load) for name in names), *ratios])} |")


def prepare_baseline(checkout: Path) -> str:
    """Compile another checkout's modules unless this one runs its sources, and return that checkout's interpreter."""
    if not (python := checkout.absolute() / ".venv/bin/python").exists():
        raise BenchError(f"{python} does not exist", hint=f"run ./dev compile in {checkout}")
    if will_compiled_be_used(os.environ):
        subprocess.run([python, "tools/compile_modules.py"], cwd=checkout, stdout=sys.stderr, timeout=1200, check=True)
    return str(python)


def print_rates_per_core(results: Results, secondaries: int) -> None:
    print("\n| requests per CPU second | primary, remote guest | primary, local guest | secondary |\n|---|---|---|---|")
    for load, row in results.items():
        if not load.bulk_writers:
            remote, is_replicated = row["pool"], secondaries and "write" in load.options
            secondary_us = (remote.server_us - remote.primary_us) / secondaries if is_replicated else 0.0
            costs_us = remote.primary_us, row["local"].primary_us, secondary_us
            print(f"| {load.title} | {' | '.join(f'{1e6 / each:,.0f}' if each else '' for each in costs_us)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replicas", type=int, default=2, choices=(1, 2, 3))
    parser.add_argument("--workers", default="auto", metavar="N|auto", help="worker processes of each storage server")
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of one round on one system")
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10), metavar="N", help="report medians")
    parser.add_argument("--directory", type=Path, help="where to put the data; use a real disk")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=["pool", "local", "nbdkit", "ceph"])
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also measure the pool of this checkout")
    parser.add_argument("--no-ceph", action="store_true", help="leave out Ceph")
    parser.add_argument("--checksums", action="store_true", help=argparse.SUPPRESS)  # They are always included.
    parser.add_argument("--no-tls", action="store_true", help="use no encryption in any system")
    arguments = parser.parse_args()
    names = [name for name in dict.fromkeys(arguments.systems) if name != "ceph" or not arguments.no_ceph]
    if not names:
        parser.error("--no-ceph leaves no system to measure")
    needed = ["fio", "qemu-nbd", *(program for name in names for program in _PROGRAMS.get(name, ()))]
    if missing := [program for program in needed if not shutil.which(program)]:
        packages = "fio nbdkit qemu-utils qemu-block-extra ceph-mon ceph-osd ceph-common"
        raise BenchError(f"not found: {', '.join(missing)}", hint=f"on Debian: apt-get install {packages}")
    if warning := busy_machine():
        print(warning)
    pool_flags = ["--workers", arguments.workers]
    if {"pool", "local"} & {*names}:
        compile_nodes()
        print(f"the pool runs {'compiled modules' if will_compiled_be_used(os.environ) else 'the Python sources'}")
    starters = {name: functools.partial(SYSTEMS[name], pool_flags=pool_flags) for name in names}
    if arguments.baseline:
        python = prepare_baseline(arguments.baseline)
        starters["baseline"] = functools.partial(SYSTEMS["pool"], pool_flags=pool_flags, pool_python=python)
    print(f"{os.cpu_count()} cores, {arguments.replicas} replicas, {'without' if arguments.no_tls else 'with'} TLS")
    with tempfile.TemporaryDirectory(dir=arguments.directory) as temporary, contextlib.ExitStack() as stack:
        directory, systems = Path(temporary).resolve(), {}
        pki = None if arguments.no_tls else make_certificates(directory / "pki")
        for name, start in starters.items():
            (directory / name).mkdir()
            systems[name] = start(stack, directory / name, pki, arguments.replicas)
        results = run(systems, arguments)
        for name, system in systems.items():
            for number, description in enumerate(system.describe_memory(), 1):
                print(f"{name}, server {number}: {description}")
    print_comparison([*systems], results)
    if {"pool", "local"} <= {*names}:
        print_rates_per_core(results, arguments.replicas - 1)
