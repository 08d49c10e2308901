"""The cloud of a VM scenario, with the access to its roles, disks and guests that faults and observers need."""

import asyncio
import contextlib
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import free_ports
from plasmacloud.base.process_info import command_line, pid_namespace, processes_of
from plasmacloud.base.process_tree import send
from plasmacloud.base.system_tools import environment
from plasmacloud.base.waiting import Polling
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.faults.machine_processes import AGENT
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.etcd_role import etcd_wrapper
from plasmacloud.lab.targets.vmc.layout import HOST, HTTP_PORTS, POOL, STORE, Layout
from plasmacloud.lab.targets.vmc.observations import GuestProcess
from plasmacloud.lab.targets.vmc.role_exits import RoleExits, read_exits
from plasmacloud.sandbox.ceph import LocalCeph
from plasmacloud.sandbox.cloud.installation import install
from plasmacloud.sandbox.cloud.local_cloud import CloudError, LocalCloud
from plasmacloud.sandbox.cloud.plan import STORE_PORT
from plasmacloud.sandbox.cloud.server import RoleStatus
from plasmacloud.sandbox.disks.protocol import SyncAction, Syncs
from plasmacloud.sandbox.network.machines import Machines

_WAIT_S: Final = 120.0
_POLL_S: Final = 0.05
_SECOND_LINK: Final = 1
_SMALL_DISK: Final = "2g"
_FILLED_DISK: Final = "256m"
"""A small disk shrinks to this size before it is filled, to save memory."""
_FILLER: Final = "filler"
_GUEST: Final = re.compile(r"guest=([^, ]+)")
_REFUSALS: Final = (ExitCode.USAGE, ExitCode.CONFIG, ExitCode.STORAGE)
"""The exit statuses after which a supervisor waits a minute for an operator."""


class Hosts:
    """The machines of a `Layout`, and `names.CLIENT`. No server runs until `start`. Raises `ConfigError`."""

    def __init__(self, layout: Layout, data: Path) -> None:
        self.layout, self.storages, self.replicas = layout, layout.storages, layout.replicas
        self.data = data.absolute()
        self.scenarios: list[str] = []
        """The scenarios that have run on this cloud."""
        self.ports = dict(zip(layout.members, free_ports(len(layout.members)), strict=True))
        """The loopback port that forwards to each host's store member."""
        self.http_ports = dict(zip(HTTP_PORTS, free_ports(len(HTTP_PORTS)), strict=True)) if layout.http_roles else {}
        """The loopback port that forwards to each HTTP role of the first host."""
        services = {host: {port: STORE_PORT} for host, port in self.ports.items()}
        services[names.HOSTS[0]] |= {port: HTTP_PORTS[role] for role, port in self.http_ports.items()}
        self._logs = self.data / "logs"
        self._logs.mkdir(parents=True)
        self._saved_bytes: dict[Path, int] = {}
        self.ceph: LocalCeph | None = None
        self.machines = Machines([*layout.servers, names.CLIENT, *[names.CEPH] * layout.ceph], self._logs, services)
        plan = layout.cloud_plan(self.data, self.machines.address, partial(self.machines.address_on, link=_SECOND_LINK))
        self.cloud = LocalCloud(plan, self._logs, self.machines)
        self.exits = RoleExits(self.cloud)
        self.tls = self.cloud.plan.founder.tls
        """The certificate with which the lab reads the store."""
        install(self.cloud.plan, bootstrap=True)
        self.machines.open()

    @property
    def endpoints(self) -> list[str]:
        """The store's client addresses, as reached from the lab."""
        return [f"127.0.0.1:{port}" for port in self.ports.values()]

    async def start(self) -> None:
        """Form the cloud, and wait until all roles are ready. Raises `WaitTimeout`."""
        if self.layout.has_second_link:
            self.machines.add_network(_SECOND_LINK)
        for name, server in self.cloud.servers.items():
            if name in self.layout.members and self.layout.etcd:
                server.wrappers[STORE] = etcd_wrapper(self.cloud.plan, server.plan)
            if name in self.layout.members and self.layout.tracks_writes:
                self.cloud.track_writes(name, STORE)
            # A shared directory does not lose power with one of its servers.
            if name in self.storages and self.layout.tracks_writes and not self.layout.shared:
                self.cloud.track_writes(name, POOL)
            if name in self.storages and self.layout.small_disks:
                self._mount_small_disk(name)
        if self.layout.ceph:
            self.ceph = LocalCeph.on(self.machines, names.CEPH, self.data / names.CEPH)
            self.ceph.start()
        try:
            await self.cloud.start()
            if self.ceph is not None:
                await self.cloud.plasma(*self.ceph.pool_add_command(names.POOL))
        except CloudError as error:
            raise WaitTimeout(str(error)) from error

    def save_logs(self, directory: Path) -> None:
        """Copy what the machines and their roles have logged since the last call."""
        logs = {log: log.name for log in (*self._logs.glob("*.log"), *self.data.glob(f"{names.CEPH}/*.log"))}
        for name, server in self.cloud.servers.items():
            logs |= {log: f"{name}-{log.name}" for log in server.role_log(STORE).parent.glob("*.log")}
        for log, name in logs.items():
            content, saved = log.read_bytes(), self._saved_bytes.get(log, 0)
            was_rotated = len(content) < saved
            (directory / name).write_bytes(content if was_rotated else content[saved:])
            self._saved_bytes[log] = len(content)

    def close(self) -> None:
        """Stop all machines."""
        self.machines.close()
        self.cloud.close()
        if self.ceph is not None:
            self.ceph.close()

    # -- roles -------------------------------------------------------------------------------------------------

    def role(self, host: str, role: str) -> RoleStatus:
        """Return what the supervisor reports about a role."""
        return self.cloud.servers[host].roles().get(role, RoleStatus(role, "waiting"))

    def role_pid(self, host: str, role: str) -> int | None:
        return self.cloud.servers[host].role_pid(role)

    def role_pids(self, role: str, hosts: Sequence[str]) -> list[int]:
        """Return the PIDs of a role on those of the machines that run it."""
        return [pid for host in hosts if (pid := self.role_pid(host, role)) is not None]

    def role_log(self, host: str, role: str) -> Path:
        return self.cloud.servers[host].role_log(role)

    def expect_exit(self, host: str, role: str) -> None:
        """Announce that a fault is about to end a role, so that the exit does not count as a crash."""
        self.exits.expect(host, role)

    def mark_for_kill(self, role: str, hosts: Sequence[str]) -> list[int]:
        """Return the `role_pids`, and announce that the caller will kill them."""
        pids = {host: pid for host in hosts if (pid := self.role_pid(host, role)) is not None}
        for host in pids:
            self.expect_exit(host, role)
        return list(pids.values())

    async def stop_server(self, host: str) -> int | None:
        """Kill a machine's storage server, and keep it down until `start_server`. Returns its PID if it was running."""
        self.cloud.servers[host].prevent_restarts()
        pids = self.mark_for_kill(POOL, [host])
        send(signal.SIGKILL, pids)
        await _wait(lambda: not self.role(host, POOL).pid, f"the storage server on {host} has exited")
        return next(iter(pids), None)

    async def start_server(self, host: str) -> None:
        """Wait until the supervisor has started the storage server again. The server may exit at once.

        If it refused to start the last time, this reloads the configuration, as an operator would after a repair.
        """
        server = self.cloud.servers[host]

        def statuses() -> list[int]:
            exits = read_exits(host, server.process.log_path.read_text(errors="replace"))
            return [each.status for each in exits if each.node == f"{host}-{POOL}"]

        before = statuses()
        server.allow_restarts()
        if before and before[-1] in _REFUSALS:
            await self.cloud.plasma("server", "--reload", on=host)
        await _wait(lambda: self.role(host, POOL).pid or statuses() != before, f"the storage server on {host} starts")

    # -- disks -------------------------------------------------------------------------------------------------

    @property
    def disks(self) -> tuple[Path, ...]:
        """The disk directory of each storage server."""
        return tuple(self.pool_directory(host) / "disks" for host in self.storages)

    def pool_directory(self, host: str) -> Path:
        """Return the data directory of a machine's storage server."""
        return self.layout.pool_directory(self.data, host)

    def visible_pool_directory(self, host: str) -> Path:
        """Return the path by which the lab reaches a pool directory, which may be mounted on its machine only."""
        directory = self.pool_directory(host)
        if not self.layout.small_disks:
            return directory
        return Path(f"/proc/{self.machines.pid(host)}/root{directory.resolve()}")

    def _mount_small_disk(self, host: str) -> None:
        self.pool_directory(host).mkdir()
        self._mount_tmpfs(host, f"size={_SMALL_DISK}")

    def _mount_tmpfs(self, host: str, options: str) -> None:
        mount = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(self.pool_directory(host))]
        subprocess.run([*self.machines.inside(host), *mount], check=True, timeout=_WAIT_S, env=environment())

    def disk_file(self, host: str, vm: str) -> Path:
        """Return the replica of a VM's disk on a machine that has one."""
        return min((self.visible_pool_directory(host) / "disks").glob(f"{vm}-*.raw"))

    def pool_files(self, host: str) -> list[Path]:
        """Return the replicas on a machine."""
        return sorted((self.visible_pool_directory(host) / "disks").glob("*.raw"))

    async def disk_fault(self, host: str, action: SyncAction, *, delay_ms: float = 0.0) -> Syncs:
        """Apply an action to the pool directory of a machine. This needs `Layout.tracks_writes`."""
        assert self.cloud.power_cuts.supervisor is not None
        directory = str(self.pool_directory(host).resolve())
        return await self.cloud.power_cuts.supervisor.request(host, action, delay_ms=delay_ms, directory=directory)

    def fill_disk(self, host: str) -> int:
        """Use up the space of a machine's small disk, and return how many bytes are still free."""
        assert self.layout.small_disks
        self._mount_tmpfs(host, f"remount,size={_FILLED_DISK}")
        with (
            contextlib.suppress(OSError),
            (self.visible_pool_directory(host) / _FILLER).open("ab", buffering=0) as file,
        ):
            while True:
                file.write(bytes(1 << 20))
        return shutil.disk_usage(self.visible_pool_directory(host)).free

    def free_disk(self, host: str) -> None:
        """Undo `fill_disk`."""
        (self.visible_pool_directory(host) / _FILLER).unlink()
        self._mount_tmpfs(host, f"remount,size={_SMALL_DISK}")

    # -- guests and commands -----------------------------------------------------------------------------------

    def console(self, host: str, vm: str) -> bytes:
        """Return a VM's console log on a host, or empty bytes if there is none."""
        file = self.console_file(host, vm)
        return file.read_bytes() if file is not None else b""

    def console_file(self, host: str, vm: str) -> Path | None:
        """Return the console log of a VM on a host, if it has ever run there."""
        return max((self.data / host / HOST / "vms").glob(f"{vm}-*.console"), default=None)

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
        return tuple(self.machines.processes(host, AGENT))

    def command(self, machine: str, *arguments: str) -> tuple[list[str], dict[str, str]]:
        """Return the command line and the environment that run `plasma` on a machine, with full rights."""
        return self.cloud.command(*arguments, on=machine)

    async def plasma(self, *arguments: str) -> str:
        """Run `plasma` on the client machine, and return a transcript with the command, its output and exit status."""
        status, output = await self.cloud.run(*arguments, on=names.CLIENT)
        return f"$ plasma {' '.join(arguments)}\n{output.rstrip()}\nexit status {status}"

    async def type(self, host: str, vm: str, command: str) -> None:
        """Type a command on the console of a Linux guest, and wait until it is done. Raises `WaitTimeout`."""
        done = f"DONE {command}.".encode()
        before, (argv, env) = self.console(host, vm).count(done), self.command(host, "vm", "console", vm)
        client = await asyncio.create_subprocess_exec(
            *argv, env=env, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        try:
            assert client.stdin is not None
            client.stdin.write(f"{command}\n".encode())
            await _wait(lambda: self.console(host, vm).count(done) > before, f"{vm} finishes the command {command}")
        finally:
            with contextlib.suppress(ProcessLookupError):
                client.kill()
            await client.wait()


async def _wait(condition: Callable[[], object], what: str) -> None:
    async for _ in Polling(_WAIT_S, _POLL_S):
        if condition():
            return
    raise WaitTimeout(f"timed out after {_WAIT_S:g} s waiting for: {what}")
