"""The systems of the disk benchmark, each of which creates disks and opens them in QEMU."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from bench._disk_servers import UUID, CephCluster, Pool
from bench.harness import HOST, BenchError, tail
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client.locked_command import descendants
from plasmacloud.vmc import local_disk_socket

_START_S: Final = 60.0
_KEEP_BUFFERS: Final = f"GLIBC_TUNABLES=glibc.malloc.mmap_threshold={16 << 20}:glibc.malloc.trim_threshold={64 << 20}"
"""A VM's requests use the guest's memory, but qemu-nbd allocates a buffer for each. By default, it then spends a third
of its time on the page faults of large requests."""


class Disk(NamedTuple):
    name: str
    uri: str
    size_bytes: int
    qemu_pid: int


def make_certificates(pki: Path) -> Path:
    """Create a CA and the certificate ``n1``, also under the file names that QEMU and nbdkit expect."""
    for words in (["init", str(pki)], ["issue", "n1", "--dir", str(pki), "--host", HOST]):
        command = [sys.executable, "-m", "plasmacloud", "pki", *words]
        subprocess.run(command, check=True, capture_output=True, timeout=_START_S)
    shutil.copy(pki / "ca.crt", pki / "ca-cert.pem")
    for side in ("client", "server"):
        shutil.copy(pki / "n1.crt", pki / f"{side}-cert.pem")
        shutil.copy(pki / "n1.key", pki / f"{side}-key.pem")
    return pki


def _proportional_mib(pid: int) -> float:
    """Return a process's anonymous memory, of which forked processes each count their share."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("Pss_Anon:")[2].split()[0]) / 1024


class System:
    """Local files, and the base of the other systems. ``stack`` stops all processes."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        directory: Path,
        pki: Path | None,
        replicas: int,
        *,
        pool_flags: Sequence[str],
        pool_python: str = sys.executable,
    ) -> None:
        self._pool_flags, self._pool_python = pool_flags, pool_python
        self._stack, self._directory, self._pki = stack, directory, pki
        self._disks: list[Disk] = []
        self._servers = self._start(replicas)
        self._empty_mib = self._memory_mib()

    def _start(self, replicas: int) -> list[ManagedProcess]:
        return []

    def _create(self, name: str, size_bytes: int) -> str:
        """Create a disk, and return QEMU's options for it."""
        with (self._directory / f"{name}.raw").open("wb") as file:
            file.truncate(size_bytes)
        return f"driver=file,filename={file.name}"

    def server_pids(self) -> list[list[int]]:
        """Return the processes of each server, including its workers. A pool's primary comes first."""
        return [[server.pid, *descendants(server.pid)] for server in self._servers]

    def disks(self, count: int, size_bytes: int) -> tuple[list[Disk], list[Disk]]:
        """Return this many disks of a size, and those among them that had to be created."""
        existing = [disk for disk in self._disks if disk.size_bytes == size_bytes][:count]
        new = [self._attach(size_bytes) for _ in range(count - len(existing))]
        return existing + new, new

    def sync(self) -> None:
        """Write back what earlier loads have left in the page cache."""
        for path in self._directory.rglob("*.raw"):
            with path.open("rb") as file:
                os.fdatasync(file.fileno())

    def fill_cache(self, disk: Disk) -> None:
        """Read a disk's files, because some machines evict them from the page cache within seconds."""
        for path in self._directory.rglob(f"{disk.name}[.-]*raw"):
            with path.open("rb", buffering=0) as file:
                while file.read(1 << 20):
                    pass

    def drop_caches(self) -> None:
        for path in self._directory.rglob("*.raw"):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def logged_problems(self) -> str:
        """Return the last warnings and errors of each server."""
        logs = (server.log_path.read_text(errors="replace") for server in self._servers)
        return "\n".join(line for log in logs for line in re.findall(r"(?im)^.*(?:warning|error).*", log)[-5:])

    def describe_memory(self) -> list[str]:
        """Describe the memory of each server's processes."""
        count = len(self._disks)
        return [
            f"{' + '.join(map(str, map(round, empty)))} MiB without disks, {' + '.join(map(str, map(round, now)))} MiB "
            f"with {count} idle disks: {(sum(now) - sum(empty)) / count:.1f} MiB for each"
            for empty, now in zip(self._empty_mib, self._memory_mib(), strict=True)
        ]

    def _memory_mib(self) -> list[list[float]]:
        return [[_proportional_mib(pid) for pid in pids] for pids in self.server_pids()]

    def _attach(self, size_bytes: int) -> Disk:
        name = f"d{len(self._disks)}"
        socket, pid_file = self._directory / f"{name}.sock", self._directory / f"{name}.pid"
        argv = ["qemu-nbd", "--persistent", "--shared=4", "--cache=writeback", "-k", str(socket)]
        argv += ["--object", f"tls-creds-x509,id=tls,endpoint=client,dir={self._pki}"] if self._pki else []
        argv += [f"--pid-file={pid_file}", "--image-opts", self._create(name, size_bytes)]
        qemu = self._run(argv, pid_file, _KEEP_BUFFERS)
        self._disks.append(Disk(name, f"nbd+unix:///?socket={socket}", size_bytes, qemu.pid))
        return self._disks[-1]

    def _run(self, argv: list[str], pid_file: Path, *environment: str) -> ManagedProcess:
        """Start a server, and wait for the PID file that it writes once it listens."""
        log = pid_file.with_suffix(".log")
        process = ManagedProcess(argv[0], ["env", *environment, *argv], log_path=log)
        process.start()
        self._stack.callback(process.kill)
        deadline = time.monotonic() + _START_S
        while not pid_file.exists():
            if time.monotonic() > deadline or not process.running:
                raise BenchError(f"{argv[0]} did not start", hint=tail(log))
            time.sleep(0.02)
        return process

    def _nbd_options(self, address: str, export: str) -> str:
        host, _, port = address.rpartition(":")
        return f"driver=nbd,host={host},port={port},export={export}{',tls-creds=tls' if self._pki else ''}"


class RemotePool(System):
    def _start(self, replicas: int) -> list[ManagedProcess]:
        local_disk_socket.create_directory(self._directory)
        flags = ["--overcommit", "1000", "--host-data-dir", str(self._directory), *self._pool_flags]
        pool = Pool(self._directory, replicas, *flags, pki=self._pki, one_primary=True, python=self._pool_python)
        self._pool = self._stack.enter_context(pool.running())
        pool.wait_for_servers()
        return list(pool.servers.values())

    def _create(self, name: str, size_bytes: int) -> str:
        export = self._pool.create(name, size_bytes)
        if export.address != next(iter(self._pool.servers)):
            raise BenchError(f"the primary of the disk {name} is not on its guest's machine")
        return self._nbd_options(export.address, export.name)


class LocalPool(RemotePool):
    def _nbd_options(self, address: str, export: str) -> str:
        socket = local_disk_socket.admit_guest(self._directory, address, "bench.g1", os.getuid(), UUID)
        if not socket:
            raise BenchError("the storage server does not listen on its Unix socket")
        return f"driver=nbd,path={self._directory / socket},export={export}"


class Nbdkit(System):
    def _start(self, replicas: int) -> list[ManagedProcess]:
        self._port, pid_file = free_ports(1, HOST)[0], self._directory / "nbdkit.pid"
        argv = ["nbdkit", "-f", "-i", HOST, "-p", str(self._port), "-P", str(pid_file)]
        argv += ["--tls=require", f"--tls-certificates={self._pki}"] if self._pki else []
        return [self._run([*argv, "file", f"dir={self._directory}"], pid_file)]

    def _create(self, name: str, size_bytes: int) -> str:
        super()._create(name, size_bytes)
        return self._nbd_options(f"{HOST}:{self._port}", f"{name}.raw")


class Ceph(System):
    def _start(self, replicas: int) -> list[ManagedProcess]:
        cluster = CephCluster(self._directory, replicas, encrypted=self._pki is not None)
        self._cluster = self._stack.enter_context(cluster.running())
        return cluster.daemons

    def _create(self, name: str, size_bytes: int) -> str:
        self._cluster.run(f"rbd create {name} --size {size_bytes >> 20}")
        return f"driver=rbd,pool=rbd,image={name},conf={self._cluster.config},cache.direct=on"

    def drop_caches(self) -> None:
        self._cluster.run("ceph tell osd.* cache drop")


SYSTEMS: Final = {"pool": RemotePool, "local": LocalPool, "nbdkit": Nbdkit, "ceph": Ceph, "file": System}
