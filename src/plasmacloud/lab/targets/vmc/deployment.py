"""The machines of the VM suites and their programs, each started with an operator's command line.

Each of three hosts runs a store member and `plasma host run`. The machine ``storage`` runs `plasma pool serve`.
"""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.process import ManagedProcess
from plasmacloud.base.tls import TlsFiles
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.target import NodeSpec, Target
from plasmacloud.lab.targets.chainfire.target import PROGRAM
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.observations import GuestProcess
from plasmacloud.sandbox.disks.power_cuts import PowerCuts
from plasmacloud.sandbox.disks.protocol import Dropped, SyncAction, Syncs
from plasmacloud.sandbox.network.machines import Machines, PowerOff
from plasmacloud.sandbox.network.processes import pid_namespace, processes_of

MEMBER = "member"
HOST = "host"
POOL = "pool"
_COMMAND_S = 120.0
_SMALL_DISK = "256m"
_FILLER = "filler"
_AGENT = " host agent"
_GUEST = re.compile(r"guest=([^, ]+)")


class Hosts:
    """The programs on all machines. Nothing runs until `start` is called.

    ``ports`` maps each host to the loopback port that forwards to its store member.
    """

    def __init__(self, machines: Machines, store: Target, ports: Mapping[str, int], data: Path, logs: Path) -> None:
        self.machines = machines
        self.ports = dict(ports)
        self.data = data
        self.storages: Sequence[str] = [host for host in names.STORAGES if host in machines.hosts]
        """The machines that run a storage server."""
        self.shared = False
        """Whether the storage servers share one directory."""
        self.replicas = 2
        self.small_disks = False
        """Whether each pool directory is a tmpfs that can be filled. Such a machine must not lose power."""
        self.tls = False
        """Whether disks, consoles and migrations use TLS. The store then has a second port, with TLS."""
        self._power_cuts = PowerCuts(logs)
        self._store = store
        self._logs = logs
        self.programs: dict[tuple[str, str], ManagedProcess] = {}
        self._specs = [
            NodeSpec(
                name,
                Address(machines.address(name), names.STORE_PORT),
                Address(machines.address(name), names.PEER_PORT),
                data / f"{name}-store",
            )
            for name in names.HOSTS
        ]

    @property
    def endpoints(self) -> list[str]:
        """The store's client addresses, as reached from the lab."""
        return [f"127.0.0.1:{port}" for port in self.ports.values()]

    @property
    def disks(self) -> tuple[Path, ...]:
        """The disk directory of each storage server."""
        return tuple(self.pool_directory(host) / "disks" for host in self.storages)

    def pool_directory(self, host: str) -> Path:
        """Return the data directory of a machine's storage server."""
        return self.data / (POOL if host == names.STORAGE or self.shared else f"{POOL}-{host}")

    def track_unsynced_writes(self) -> None:
        """Make `power_off` drop the unsynced writes of store members and storage servers. Call this before `start`.

        The keeper and its guests are not supervised: emulated guests would be too slow, and their console logs are the
        lab's record of what was acknowledged. A shared directory models a file server that does not lose power.
        """
        self._power_cuts.enable()

    def start(self, host: str) -> None:
        """Start all programs of a machine. Call this on the main thread, because children die with their thread."""
        if host in self.storages:
            if self.small_disks:
                self.pool_directory(host).mkdir(exist_ok=True)
                mount = ["mount", "-t", "tmpfs", "-o", f"size={_SMALL_DISK}", "tmpfs", str(self.pool_directory(host))]
                subprocess.run([*self.machines.inside(host), *mount], check=True, timeout=_COMMAND_S)
            self.start_server(host)
        if host in names.HOSTS:
            self.start_member(host)
            self.start_keeper(host)

    def start_server(self, host: str) -> None:
        """Start or restart `plasma pool serve` on a machine."""
        directory, listen = self.pool_directory(host), f"{self.machines.address(host)}:{names.DISKS_PORT}"
        words = ["pool", "serve", "--name", names.POOL, "--data-dir", str(directory), "--listen", listen]
        words += ["--host", host] * (host in names.HOSTS) + ["--shared"] * self.shared
        argv = [*PROGRAM, *words, "--replicas", str(self.replicas), *self._access(host)]
        self._run(host, POOL, argv, None if self.shared else directory)

    async def disk_fault(self, host: str, action: SyncAction, *, delay_ms: float = 0.0) -> Syncs:
        """Apply an action to the pool directory of a machine. This needs `track_unsynced_writes`."""
        assert self._power_cuts.supervisor is not None
        directory = str(self.pool_directory(host).resolve())
        return await self._power_cuts.supervisor.request(host, action, delay_ms=delay_ms, directory=directory)

    def fill_disk(self, host: str) -> int:
        """Use up the space of a machine's small disk, and return how many bytes are still free."""
        assert self.small_disks
        with contextlib.suppress(OSError), (self._visible(host) / _FILLER).open("ab", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
        return shutil.disk_usage(self._visible(host)).free

    def free_disk(self, host: str) -> None:
        """Undo `fill_disk`."""
        (self._visible(host) / _FILLER).unlink()

    def _visible(self, host: str) -> Path:
        """Return the path by which the lab reaches a pool directory, which may be mounted on its machine only."""
        directory = self.pool_directory(host)
        return Path(f"/proc/{self.machines.pid(host)}/root{directory.resolve()}") if self.small_disks else directory

    async def type(self, host: str, vm: str, command: str) -> None:
        """Type a command on the console of a Linux guest, and wait until it is done. Raises `WaitTimeout`."""
        done = f"DONE {command}.".encode()
        before, deadline = self.console(host, vm).count(done), time.monotonic() + _COMMAND_S
        argv = [*self.machines.inside(host), *PROGRAM, "vm", "console", vm, "--endpoints", self._inside(host)]
        client = await asyncio.create_subprocess_exec(
            *argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        try:
            assert client.stdin is not None
            client.stdin.write(f"{command}\n".encode())
            while self.console(host, vm).count(done) == before:
                if time.monotonic() > deadline:
                    raise WaitTimeout(f"{vm} did not finish the command {command} within {_COMMAND_S:g} s")
                await asyncio.sleep(0.05)
        finally:
            with contextlib.suppress(ProcessLookupError):
                client.kill()
            await client.wait()

    def start_keeper(self, host: str) -> None:
        """Start or restart `plasma host run` on a host."""
        listen = f"{self.machines.address(host)}:{names.CONSOLE_PORT}"
        words = ["host", "run", "--name", host, "--data-dir", str(self.data / host), "--listen", listen]
        self._run(host, HOST, [*PROGRAM, *words, "--cpus", "8", "--memory", "2GiB", *self._access(host)])

    def start_member(self, host: str) -> None:
        """Start or restart the host's store member."""
        spec = next(spec for spec in self._specs if spec.name == host)
        argv = self._store.argv(spec, self._specs)
        if self.tls:
            files, urls = (
                self._certificate(host),
                f"https://{spec.client.host}:{names.STORE_TLS_PORT},{spec.client.url}",
            )
            argv += [f"--listen-client-urls={urls}", f"--cert-file={files.certificate}", f"--key-file={files.key}"]
        self._run(host, MEMBER, argv, spec.data_dir)

    def kill_member(self, host: str) -> int:
        """Send SIGKILL to the host's store member and return its PID."""
        process = self.programs[host, MEMBER]
        pid = process.pid
        process.kill()
        return pid

    def _access(self, host: str) -> list[str]:
        """Return the flags with which a machine's servers reach the store and protect their own ports."""
        if not self.tls:
            return ["--insecure", "--endpoints", self._inside(host)]
        files = self._certificate(host)
        endpoints = ",".join(f"{self.machines.address(each)}:{names.STORE_TLS_PORT}" for each in names.HOSTS)
        return [
            f"--cacert={files.authority}",
            f"--cert={files.certificate}",
            f"--key={files.key}",
            f"--endpoints={endpoints}",
        ]

    def _certificate(self, host: str) -> TlsFiles:
        directory = self.data / "pki"
        if not directory.exists():
            pki.init_authority(directory)
            for machine in self.machines.hosts:
                pki.issue(directory, machine, [self.machines.address(machine)])
        return TlsFiles.of(directory, host)

    def _inside(self, host: str) -> str:
        """Return the store's endpoints for programs on a host, with the local member first."""
        ordered = sorted(self._specs, key=lambda spec: spec.name != host)
        return ",".join(str(spec.client) for spec in ordered)

    def _run(self, host: str, what: str, argv: list[str], data_dir: Path | None = None) -> None:
        """Start a program on a machine. A power cut drops its unsynced writes below ``data_dir``."""
        supervised = self._power_cuts.inside(host, data_dir) if data_dir is not None else ()
        process = ManagedProcess(
            f"{what} of {host}",
            [*self.machines.inside(host), *supervised, *argv],
            log_path=self._logs / f"{host}-{what}.log",
            pass_fds=self._power_cuts.pass_fds if supervised else (),
        )
        self.programs[host, what] = process
        process.start()

    async def power_off(self, host: str) -> PowerOff:
        """Kill everything on a machine at once, and drop its unsynced writes (see `track_unsynced_writes`)."""
        return (await self.power_off_all([host]))[0]

    async def power_off_all(self, hosts: Sequence[str]) -> list[PowerOff]:
        """Cut the power of several machines at the same instant. All are killed before any is rolled back."""
        proofs = await self.machines.power_off_all(hosts)
        for (where, _), process in self.programs.items():
            if where in hosts:
                process.kill()
        return [replace(proof, dropped=await self._drop_unsynced(proof.host)) for proof in proofs]

    async def _drop_unsynced(self, host: str) -> Dropped:
        if self.shared and host not in names.HOSTS:
            return Dropped(problem="the machine keeps its data in a shared directory, which does not lose power")
        return await self._power_cuts.drop_unsynced(host)

    async def power_on(self, host: str) -> None:
        """Power a machine on and start its programs."""
        await self.machines.power_on(host)
        self.start(host)

    def ended(self) -> Iterator[tuple[str, ManagedProcess]]:
        """Yield the programs that have exited on machines that still have power."""
        for (host, what), process in self.programs.items():
            if not process.running and self.machines.running(host):
                yield f"{host}-{what}", process

    def console(self, host: str, vm: str) -> bytes:
        """Return a VM's console log on a host, or empty bytes if there is none."""
        file = self.console_file(host, vm)
        return file.read_bytes() if file is not None else b""

    def console_file(self, host: str, vm: str) -> Path | None:
        """Return the console log of a VM on a host, if it has ever run there."""
        return max((self.data / host / "vms").glob(f"{vm}-*.console"), default=None)

    def disk_file(self, host: str, vm: str) -> Path:
        """Return the replica of a VM's disk on a machine that has one."""
        return min((self._visible(host) / "disks").glob(f"{vm}-*.raw"))

    def pool_files(self, host: str) -> list[Path]:
        """Return the replicas on a machine."""
        return sorted((self._visible(host) / "disks").glob("*.raw"))

    def guests(self) -> tuple[GuestProcess, ...]:
        """Return the QEMU processes on all running hosts."""
        found = []
        for host in names.HOSTS:
            if self.machines.running(host):
                for pid in processes_of(pid_namespace(self.machines.pid(host))):
                    match = _GUEST.search(" ".join(command_line(pid)))
                    if match is not None:
                        found.append(GuestProcess(host, pid, match[1]))
        return tuple(found)

    def agents(self, host: str) -> tuple[int, ...]:
        """Return the PIDs of a host's agent."""
        return self.running(host, _AGENT)

    def running(self, host: str, words: str) -> tuple[int, ...]:
        """Return the PIDs of the processes on a machine whose command line contains ``words``."""
        there = processes_of(pid_namespace(self.machines.pid(host)))
        return tuple(pid for pid in there if words in " ".join(command_line(pid)))

    async def plasma(self, *arguments: str) -> str:
        """Run `plasma` outside the machines and return a transcript with the command, its output and exit status."""
        output = self.data / "program.out"
        output.unlink(missing_ok=True)
        child = ManagedProcess(" ".join(arguments), [*PROGRAM, *arguments], log_path=output, env=environment())
        child.start()
        try:
            status = await child.wait_async(_COMMAND_S)
        finally:
            child.kill()
        printed = output.read_text(errors="replace").rstrip("\n")
        return f"$ plasma {' '.join(arguments)}\n{printed}\nexit status {status}"

    def close(self) -> None:
        """Stop all machines and programs."""
        self.machines.close()
        for process in self.programs.values():
            process.kill()
        self._power_cuts.close()


def command_line(pid: int) -> list[str]:
    """Return a process's arguments, or [] if it no longer exists."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").rstrip("\0").split("\0")
    except OSError:
        return []


def environment() -> dict[str, str]:
    """Return the environment for operator commands whose output is saved as evidence."""
    return {**os.environ, "COLUMNS": "100", "NO_COLOR": "1"}
