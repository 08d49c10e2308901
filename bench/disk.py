"""VM disks: fio through QEMU to a pool, beside a local file and Ceph RBD with as many replicas.

A `qemu-nbd` stands in for the guest's QEMU. It opens each disk with the driver that a VM would use, and fio drives it
through a Unix socket. CPU time is that of QEMU and all storage processes together. The local file and the pool read
from the page cache, and Ceph from its OSDs' cache. Everything runs on this machine and on one disk, without TLS.
"""

import argparse
import contextlib
import json
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from bench._disk_servers import Pool, ceph_image
from bench.harness import BenchError, busy_machine, process_cpu_s, tail
from plasmacloud.base.process import ManagedProcess

_SIZE_BYTES: Final = 256 << 20


class Load(NamedTuple):
    title: str
    mode: str
    block: str
    depth: int
    flushed: bool = False


LOADS: Final = (
    Load("4 KiB write + flush, depth 1", "randwrite", "4k", 1, flushed=True),
    Load("4 KiB write + flush, depth 32", "randwrite", "4k", 32, flushed=True),
    Load("4 KiB read, depth 1", "randread", "4k", 1),
    Load("1 MiB write, depth 4", "write", "1m", 4),
    Load("1 MiB read, depth 4", "read", "1m", 4),
)


class Disk(NamedTuple):
    name: str
    uri: str
    pids: list[int]


class Result(NamedTuple):
    rate: float
    cpu_us: float


@contextlib.contextmanager
def attached(name: str, image: str, directory: Path, pids: list[int]) -> Iterator[Disk]:
    """Open a disk in QEMU, and write all of it once, so that no load measures allocation."""
    socket, log = directory / f"{name}.sock", directory / f"{name}.log"
    argv = ["qemu-nbd", "-f", "raw", "--persistent", "--shared=4", "--cache=writeback", "-k", str(socket), image]
    qemu = ManagedProcess("qemu-nbd", argv, log_path=log)
    qemu.start()
    try:
        deadline = time.monotonic() + 30
        while not socket.exists():
            if time.monotonic() > deadline or not qemu.running:
                raise BenchError(f"QEMU cannot open the {name} disk", hint=tail(log))
            time.sleep(0.05)
        uri = f"nbd+unix:///?socket={socket}"
        fio([uri], "--rw=write", "--bs=1m", "--iodepth=4", "--end_fsync=1")
        yield Disk(name, uri, [qemu.pid, *pids])
    finally:
        qemu.stop()


def fio(uris: list[str], *options: str) -> tuple[int, float]:
    """Run one job on each disk at once. Return the number of reads and writes, and the seconds that they took."""
    argv = ["fio", "--output-format=json", "--ioengine=nbd", f"--size={_SIZE_BYTES}", *options]
    argv += [word for uri in uris for word in ("--name=disk", f"--uri={uri}")]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=300)
    if done.returncode:
        raise BenchError("fio failed", hint=done.stderr[-500:])
    jobs = json.loads(done.stdout[done.stdout.index("{") :])["jobs"]
    count = sum(job[kind]["total_ios"] for job in jobs for kind in ("read", "write"))
    return count, max(job["job_runtime"] for job in jobs) / 1000


def measure(disk: Disk, load: Load, seconds: float) -> Result:
    options = [f"--rw={load.mode}", f"--bs={load.block}", f"--iodepth={load.depth}", "--time_based"]
    options += [f"--runtime={round(seconds * 1000)}ms", "--fsync=1" if load.flushed else "--end_fsync=1"]
    before_s = sum(map(process_cpu_s, disk.pids))
    count, took_s = fio([disk.uri], *options)
    return Result(count / took_s, (sum(map(process_cpu_s, disk.pids)) - before_s) / count * 1e6)


def compare(disks: list[Disk], seconds: float) -> None:
    print(f"{'':<30} {'':<6} {'per second':>10} {'CPU µs':>8}   the pool's time and CPU as a multiple")
    for load in LOADS:
        results = {disk.name: measure(disk, load, seconds) for disk in disks}
        ours = results["pool"]
        for name, result in results.items():
            ratios = "" if name == "pool" else f"{result.rate / ours.rate:5.2f} {ours.cpu_us / result.cpu_us:5.2f}"
            title = load.title if name == "pool" else ""
            print(f"{title:<30} {name:<6} {result.rate:>10,.0f} {result.cpu_us:>8,.0f}   {ratios}", flush=True)


def share_cores(directory: Path, seconds: float) -> None:
    """Show whether one server does more for two busy disks than for one. fio connects to it directly."""
    (directory := directory / "single").mkdir()
    with Pool(directory, 1).running() as pool:
        (server,) = pool.servers.values()
        exports = [pool.create(name, _SIZE_BYTES) for name in ("a", "b")]
        uris = [f"nbd://{export.address}/{export.name}" for export in exports]
        fio(uris, "--rw=write", "--bs=1m", "--end_fsync=1")
        for count in (1, 2):
            before_s = process_cpu_s(server.pid)
            options = ["--rw=read", "--bs=1m", "--iodepth=4", "--time_based", f"--runtime={round(seconds * 1000)}ms"]
            done, took_s = fio(uris[:count], *options)
            cores = (process_cpu_s(server.pid) - before_s) / took_s
            print(f"1 MiB reads of {count} of one server's disks: {done / took_s:,.0f} MiB/s, {cores:.2f} cores")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replicas", type=int, default=2, choices=(1, 2, 3))
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each load on each disk")
    parser.add_argument("--directory", type=Path, help="where to put the data; use a real disk")
    parser.add_argument("--no-ceph", action="store_true", help="compare with the local file only")
    arguments = parser.parse_args()
    needed = ["fio", "qemu-nbd", *([] if arguments.no_ceph else ["ceph-mon", "ceph-osd", "rbd"])]
    if missing := [program for program in needed if not shutil.which(program)]:
        packages = "fio qemu-utils qemu-block-extra ceph-mon ceph-osd ceph-common"
        raise BenchError(f"not found: {', '.join(missing)}", hint=f"on Debian: apt-get install {packages}")
    if warning := busy_machine():
        print(warning)
    with tempfile.TemporaryDirectory(dir=arguments.directory) as temporary:
        directory = Path(temporary)
        with contextlib.ExitStack() as stack:
            pool = stack.enter_context(Pool(directory, arguments.replicas).running())
            export = pool.create("disk", _SIZE_BYTES)
            with (directory / "file.raw").open("wb") as file:
                file.truncate(_SIZE_BYTES)
            images = {"pool": (f"nbd://{export.address}/{export.name}", [each.pid for each in pool.servers.values()])}
            images["file"] = str(directory / "file.raw"), []
            if not arguments.no_ceph:
                images["ceph"] = stack.enter_context(ceph_image(directory / "ceph", arguments.replicas, _SIZE_BYTES))
            disks = [
                stack.enter_context(attached(name, image, directory, pids)) for name, (image, pids) in images.items()
            ]
            compare(disks, arguments.seconds)
        share_cores(directory, arguments.seconds)
