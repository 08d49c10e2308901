"""Simulated machines that can lose power, each with its own network, processes, mounts and host name.

This extends `NamespaceNetwork` with a PID namespace, a /proc and a boot ID for each host. A host's first process
forwards connections to its services and reaps orphans. When it is killed, the kernel kills all other processes in the
namespace at once, like a power cut. No process can leave a PID namespace, so none survives.

Programs are started with the wrapper from `inside`. They share the file system and clocks with the real machine.
"""

import asyncio
import contextlib
import functools
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import msgspec

from plasmacloud.base.control_groups import remove_unused_groups
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.process import ProcessError
from plasmacloud.base.process_info import (
    all_stopped,
    child_of,
    command_line,
    none_runs,
    pid_namespace,
    processes_of,
    thread_states,
)
from plasmacloud.base.system_tools import environment
from plasmacloud.sandbox.disks.power_cuts import NOT_TRACKED, describe
from plasmacloud.sandbox.disks.protocol import Dropped
from plasmacloud.sandbox.network.base import Stopped, isolate
from plasmacloud.sandbox.network.namespaces import (
    COMMAND_S,
    SWITCH,
    FirstProcess,
    NamespaceNetwork,
    namespaces_problem,
    variant,
)

_ENTER = Path(__file__).with_name("enter.py")
_OWN = ("unshare", "--net", "--uts", "--ipc", "--mount", "--pid", "--", sys.executable, "-I", "-S", str(_ENTER), "0")
_NEW_BOOT = """mount -t proc proc /proc
cat /proc/sys/kernel/random/uuid > "$0"
mount --bind "$0" /proc/sys/kernel/random/boot_id
exec "$@"
"""
_POLL_S = 0.005
_DEATH_S = 10.0
_FREEZE_S = 5.0
_SHELL_S = 60.0


class PowerOff(msgspec.Struct, frozen=True):
    """The proof that a host lost power. Times are CLOCK_MONOTONIC."""

    host: str
    at_ns: int
    """The time just before the host's link was cut, which precedes the killing of any process."""
    gone_ns: int
    status: int
    """The waitpid status of the host's first process."""
    processes: int
    """The number of processes before the power cut."""
    left: int
    """The number of processes that survived."""
    stopped: Stopped
    """The traffic to and from the dying host that was blocked."""
    dropped: Dropped = NOT_TRACKED
    """The effect on unsynced writes. `Machines` only kills processes; `LocalCloud` fills this in."""

    @property
    def landed(self) -> bool:
        """Whether the power cut killed all of the host's processes."""
        return self.status == -signal.SIGKILL and self.processes > 0 and self.left == 0

    @property
    def text(self) -> str:
        return (
            f"waitpid: the first process of {self.host} ended with status {self.status}; /proc: {self.left} of its "
            f"{self.processes} processes are left; {self.stopped.packets} frames from and to it were stopped; "
            f"{describe(self.dropped)}"
        )


class Frozen(msgspec.Struct, frozen=True):
    """A snapshot of the thread states of a host's processes, keyed by PID."""

    host: str
    at_ns: int
    states: dict[int, str]

    @property
    def landed(self) -> bool:
        """Whether every thread is stopped."""
        return any(map(all_stopped, self.states.values())) and all(map(none_runs, self.states.values()))

    @property
    def text(self) -> str:
        found = ", ".join(f"{pid} {states or 'gone'}" for pid, states in self.states.items())
        return f"/proc: threads of the processes of {self.host} are in states: {found}"


class Machines(NamespaceNetwork):
    """A `NamespaceNetwork` whose hosts can be powered off and frozen.

    ``services`` maps, for each host, loopback ports to ports of the host. Methods that change a host must not be called
    concurrently. The results of `inside` and `pid` change with every `power_on`.

    The loopback ports that lead to the hosts' ``mirrored`` ports also work inside every host. Such a service can
    advertise one address to clients inside and outside, and must listen on its host's address only.
    """

    kind = "machines in namespaces"

    def __init__(
        self,
        hosts: Sequence[str],
        logs: Path,
        services: Mapping[str, Mapping[int, int]] | None = None,
        *,
        with_user: bool | None = None,
        mirrored: Collection[int] = (),
    ) -> None:
        self._ports = {host: dict((services or {}).get(host, {})) for host in hosts}
        super().__init__({host: tuple(ports) for host, ports in self._ports.items()}, logs, with_user=with_user)
        self._mirrors = {
            loopback_port: f"{self.address(host)}:{port}"
            for host, ports in self._ports.items()
            for loopback_port, port in ports.items()
            if port in mirrored
        }
        self._boots = dict.fromkeys(hosts, 0)
        self._pids: dict[str, int] = {}
        self._further_links: list[int] = []
        self.drives: Mapping[Path, int] = {}
        """The absolute mount point and the size of each in-memory drive. Set this before `open`.

        The drives are mounted in the switch's mount namespace, which each boot copies, so they survive power cuts.
        """

    def open(self) -> None:
        problem = machines_problem()
        if problem is not None:
            raise ConfigError(f"cannot simulate machines with namespaces: {problem}")
        super().open()

    def close(self) -> None:
        super().close()
        remove_unused_groups()  # A host that is killed leaves those of its guests.

    def pid(self, host: str) -> int:
        """Return the outside PID of the host's first process. Sending it SIGKILL powers off the host."""
        return self._pids[host]

    def visible(self, path: Path) -> Path:
        """Return where this process finds a path that may lie on one of the `drives`."""
        return Path(f"/proc/{self._pid(SWITCH)}/root{path.resolve()}") if self.drives else path

    def running(self, host: str) -> bool:
        return host in self._first and self._first[host].running

    def processes(self, host: str, words: str) -> list[int]:
        """Return the outside PIDs of a host's processes whose command line contains ``words``."""
        return [pid for pid in processes_of(pid_namespace(self.pid(host))) if words in " ".join(command_line(pid))]

    def inside(self, host: str, *, refuses_root: bool = False) -> tuple[str, ...]:
        """Return the wrapper arguments that run a command on the host.

        The wrapper process forwards all signals except SIGSTOP, and exits with the command's status. If it is killed,
        the command is killed a moment later.
        """
        words = (sys.executable, "-I", "-S", str(_ENTER), str(self._pids[host]))
        return (*words, *self._without_root(refuses_root))

    def reach(self, src: str, dst: str, port: int) -> tuple[str, int]:
        assert src in self.hosts
        return self.address(dst), port

    async def shell(self, host: str, script: str) -> str:
        """Run a shell script as root of the host, and return its output. Raises `ConfigError` if it fails.

        Its mounts and interfaces are the host's own, and end with the next power cut.
        """
        command = [*self.inside(host), "sh", "-e", "-c", script]
        try:
            done = await asyncio.to_thread(
                subprocess.run, command, capture_output=True, text=True, timeout=_SHELL_S, env=environment()
            )
        except subprocess.TimeoutExpired:
            raise ConfigError(f"`{script}` did not finish on {host} within {_SHELL_S:g} s") from None
        if done.returncode:
            raise ConfigError(f"`{script}` failed on {host}: {done.stderr.strip()}")
        return done.stdout

    # -- further networks --------------------------------------------------------------------------------------

    def add_network(self, link: int) -> None:
        """Connect all hosts to a further switch. Cuts and power cuts apply to it too. Raises `ConfigError`."""
        self._run(SWITCH, f"ip link add br{link} up type bridge")
        self._further_links.append(link)
        for host in self.hosts:
            self._connect_further(host, link)

    def address_on(self, host: str, link: int) -> str:
        """Return a host's address on a numbered network. Network 0 is the one that all hosts have from the start."""
        return f"10.77.{link}.{1 + self.hosts.index(host)}"

    def port_on(self, host: str, link: int) -> str:
        """Return the name of a host's switch port on a numbered network."""
        return f"l{link}{self._port(host)}" if link else self._port(host)

    def set_ports(self, hosts: Sequence[str], setting: str, link: int = 0) -> None:
        """Change the hosts' switch ports with a setting of ``ip link``, such as ``down``. Raises `ConfigError`."""
        self._run(SWITCH, "\n".join(f"ip link set {self.port_on(host, link)} {setting}" for host in hosts))

    # -- frame sizes -------------------------------------------------------------------------------------------

    async def set_mtu(self, host: str, mtu: int) -> None:
        """Set the MTU of the host's NIC and of its switch port, until the next power cut."""
        await asyncio.to_thread(self._run, SWITCH, f"ip link set {self._port(host)} mtu {mtu}")
        await asyncio.to_thread(self._run, host, f"ip link set eth0 mtu {mtu} gso_max_segs 1")

    async def limit_packets(self, host: str, size_bytes: int | None) -> None:
        """Make the host's switch port drop larger packets silently, or end that with None.

        Call `set_mtu` on all hosts first. It turns off segmentation offload, so that packets have their real sizes.
        """
        port = self._port(host)
        table = f"table bridge plasma_mtu_{port}"
        script = f"add {table}\ndelete {table}\n"
        if size_bytes is not None:
            rules = "".join(f'{side} "{port}" meta length > {size_bytes} drop; ' for side in ("iifname", "oifname"))
            script += f"{table} {{ chain large {{ type filter hook forward priority 0; {rules}}}; }}\n"
        await self._nft("-f", "-", script=script)

    # -- power -------------------------------------------------------------------------------------------------

    async def power_off(self, host: str) -> PowerOff:
        """Cut the host's link, so that no closing packet escapes, then kill all its processes at once.

        Raises `ProcessError` if the host is already off or does not die.
        """
        return (await self.power_off_all([host]))[0]

    async def power_off_all(self, hosts: Sequence[str]) -> list[PowerOff]:
        """As `power_off`, for several hosts at the same instant. Returns their proofs in the same order."""
        for host in hosts:
            if not self.running(host):
                raise ProcessError(f"{host} is already powered off")
        namespaces = {host: pid_namespace(self.pid(host)) for host in hosts}
        before, cables = self.ways, frozenset(way for host in hosts for way in isolate(host, self.hosts))
        at_ns = time.monotonic_ns()
        await self.cut(cables)
        processes = {host: len(processes_of(namespaces[host])) for host in hosts}
        for host in hosts:
            _send(self.pid(host), signal.SIGKILL)
        ends = {host: (await self._first[host].wait_async(_DEATH_S), time.monotonic_ns()) for host in hosts}
        counters = (await self.stopped()).values()
        left = {host: len(processes_of(namespaces[host])) for host in hosts}
        # The kernel still sends data left in the sockets, so remove the interface before lifting the cut.
        for host in hosts:
            await asyncio.to_thread(self._disconnect, host)
        self.ways -= cables - before
        await self._apply()
        stopped = Stopped(sum(each.packets for each in counters), sum(each.bytes for each in counters))
        return [
            PowerOff(host, at_ns, gone_ns, status, processes[host], left[host], stopped)
            for host, (status, gone_ns) in ends.items()
        ]

    async def power_on(self, host: str) -> None:
        """Boot the host with a new boot ID and no services running. Do nothing if it is already on.

        Raises `ConfigError` if one of its loopback ports has been taken in the meantime.
        """
        if self.running(host):
            return
        with reported_as(ConfigError, f"cannot power on {host}", OSError):
            self._start(host)
        while not self._first[host].ready():  # noqa: ASYNC110 - readiness shows only in its log
            await asyncio.sleep(_POLL_S)
        await asyncio.to_thread(self._connect, host)
        if self.impaired:
            async with self._changing:
                await self._tell_relay()

    # -- freezing ----------------------------------------------------------------------------------------------

    async def freeze(self, host: str) -> Frozen:
        """Send SIGSTOP to the host's processes until none is running. The kernel still serves their sockets.

        Raises `ProcessError` if some are still running after five seconds.
        """
        namespace = pid_namespace(self.pid(host))
        deadline = time.monotonic() + _FREEZE_S
        while True:
            states = {pid: thread_states(pid) for pid in processes_of(namespace)}
            found = Frozen(host, time.monotonic_ns(), states)
            if found.landed:
                return found
            if time.monotonic() > deadline:
                raise ProcessError(f"cannot freeze {host}: {found.text}")
            for pid, letters in states.items():
                if not none_runs(letters):
                    _send(pid, signal.SIGSTOP)
            await asyncio.sleep(0)

    def states(self, host: str) -> Frozen:
        """Return the current thread states of the host's processes."""
        namespace = pid_namespace(self.pid(host))
        return Frozen(host, time.monotonic_ns(), {pid: thread_states(pid) for pid in processes_of(namespace)})

    def thaw(self, host: str) -> int:
        """Send SIGCONT to every process of the host, and return the time just before, in nanoseconds.

        The youngest processes resume first, so that they run before the processes that supervise them.
        """
        pids = processes_of(pid_namespace(self.pid(host)))
        at_ns = time.monotonic_ns()
        for pid in sorted(pids, key=_started, reverse=True):
            _send(pid, signal.SIGCONT)
        return at_ns

    # -- parts of the network ----------------------------------------------------------------------------------

    def _switch_namespaces(self) -> tuple[str, ...]:
        return ("--net", "--mount") if self.drives else ("--net",)

    def _prepare_switch(self) -> None:
        super()._prepare_switch()
        for path, size_bytes in self.drives.items():
            path.mkdir(parents=True, exist_ok=True)
            mount = ("mount", "-n", "-t", "tmpfs", "-o", f"size={size_bytes},mode=0755", "tmpfs", str(path))
            self._run(SWITCH, shlex.join([*self._with_drives(), *mount]))

    def _with_drives(self) -> tuple[str, ...]:
        return ("nsenter", "--target", str(self._pid(SWITCH)), "--mount", "--") if self.drives else ()

    def _start(self, host: str) -> None:
        self._boots[host] += 1
        boot = f"{host}-{self._boots[host]}"
        boot_id = str((self._logs / f"boot-id-{boot}").absolute())
        before = [*self._enter(SWITCH, net=False), *self._with_drives(), *_OWN, "sh", "-e", "-c", _NEW_BOOT, boot_id]
        process = FirstProcess(
            host, self.address(host), before, self._ports[host], self._log(boot), pid_inside=1, mirrors=self._mirrors
        )
        self._first[host] = process
        process.start()

    def _pid(self, name: str) -> int:
        return self._first[name].pid if name == SWITCH else self._pids[name]

    def _connect(self, host: str) -> None:
        child = child_of(self._first[host].pid)
        if child is None:
            raise ConfigError(f"{host} died immediately after power-on")
        self._pids[host] = child
        self._disconnect(host)
        super()._connect(host)
        for link in self._further_links:
            self._connect_further(host, link)

    def _connect_further(self, host: str, link: int) -> None:
        peer = f"name eth{link} address 02:00:00:00:{link:02x}:{1 + self.hosts.index(host):02x} netns {self.pid(host)}"
        self._run(SWITCH, f"ip link add {self.port_on(host, link)} master br{link} up type veth peer {peer}")
        self._run(
            host,
            f"ip link set eth{link} gso_max_segs 1 up; "  # Unsegmented packets would ignore the port's MTU.
            f"ip address add {self.address_on(host, link)}/24 dev eth{link}; "
            # A strict filter, which the host may inherit from this computer, would drop traffic that changes links.
            "echo 2 > /proc/sys/net/ipv4/conf/all/rp_filter || true",
        )

    def _disconnect(self, host: str) -> None:
        """Delete the host's veth pairs if they still exist, because the kernel removes them only asynchronously."""
        ports = (self.port_on(host, link) for link in (0, *self._further_links))
        self._run(SWITCH, "; ".join(f"ip link del {port} 2>/dev/null || true" for port in ports))

    def _all_ports(self, host: str) -> str:
        ports = ", ".join(f'"{self.port_on(host, link)}"' for link in (0, *self._further_links))
        return f"{{ {ports} }}"


def _send(pid: int, signum: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signum)


def _started(pid: int) -> tuple[int, int]:
    """Return a sort key of a process's start time, with the PID as tie-breaker."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]), pid
    except OSError:
        return 0, pid


@functools.lru_cache(maxsize=1)
def machines_problem() -> str | None:
    """Return why machines cannot be simulated here, or None if they can. The probe runs once per process."""
    problem = namespaces_problem()
    if problem is not None:
        return problem
    user = ["unshare", "--user", "--map-root-user", "--"] if variant() else []
    try:
        command = [*user, *_OWN, "mount", "-t", "proc", "proc", "/proc"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_S, env=environment())
    except (OSError, subprocess.SubprocessError) as error:
        return str(error)
    if done.returncode == 0:
        return None
    return f"no process namespaces: {(done.stderr.strip().splitlines() or [f'exit status {done.returncode}'])[-1]}"
