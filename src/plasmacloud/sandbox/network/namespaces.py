"""Hosts as anonymous network namespaces behind one bridge, created without privileges.

One user namespace contains a network namespace for the switch and one for each host. Each lives exactly as long as its
first process (see `forwarder`), which dies with the lab, so nothing needs manual cleanup. Cuts are nftables rules on
the bridge, and their counters are the proof. Impaired links are cut too, and a `relay` forwards their traffic.
"""

import asyncio
import functools
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.base.system_tools import environment
from plasmacloud.postgres.privileges import NAMESPACE
from plasmacloud.sandbox.network.base import LOOPBACK, DirectedLink, Network, Stopped
from plasmacloud.sandbox.network.impairment import Carried, RelayConfig

SUBNET = "10.77.0"
SWITCH = "switch"
_PROGRAM = Path(__file__).with_name("forwarder.py")
_TABLE = "plasma_cut"
_READY_S = 15.0
_POLL_S = 0.005
COMMAND_S = 10.0
_BACKLOG = 512


class FirstProcess(ManagedProcess):
    """The process that keeps a host's namespaces alive and forwards to its services (see `forwarder`).

    ``before`` is the wrapper that creates the namespaces. ``ports`` maps loopback ports to ports of the host.
    ``pid_inside`` is the process's PID inside the namespaces, or None if it is the same as outside.
    ``mirrors`` maps loopback ports inside the host to the ``address:port`` that they lead to.
    """

    def __init__(
        self,
        host: str,
        address: str,
        before: Sequence[str],
        ports: Mapping[int, int],
        log: Path,
        *,
        pid_inside: int | None = None,
        mirrors: Mapping[int, str] | None = None,
    ) -> None:
        super().__init__(f"the first process of {host}", before, log_path=log, env=environment())
        self._host = host
        self._address = address
        self._before = list(before)
        self._ports = dict(ports)
        self._pid_inside = pid_inside
        self._mirrors = dict(mirrors or {})
        self._deadline = 0.0

    def start(self) -> None:
        """Open the listening sockets and start the process. Raises `OSError` if a port is in use."""
        listeners = [socket.create_server((LOOPBACK, port), backlog=_BACKLOG) for port in self._ports]
        try:
            words = [f"{each.fileno()}:{port}" for each, port in zip(listeners, self._ports.values(), strict=True)]
            words += [f"{port}={target}" for port, target in self._mirrors.items()]
            self.argv = [*self._before, sys.executable, "-I", "-S", str(_PROGRAM), self._host, self._address, *words]
            self.pass_fds = tuple(each.fileno() for each in listeners)
            self._deadline = time.monotonic() + _READY_S
            super().start()
        finally:
            for each in listeners:
                each.close()

    def ready(self) -> bool:
        """Return whether the process is ready. Raises `ConfigError` if it has exited or timed out."""
        said = self.log_path.read_text(errors="replace")
        if f"ready {self._pid_inside or self.pid}\n" in said:
            return True
        if not self.running or time.monotonic() > self._deadline:
            raise ConfigError(f"{self.name} failed to start: {said.strip()[-300:]}")
        return False


class NamespaceNetwork(Network):
    """A `Network` built from network namespaces. ``logs`` is the directory for the forwarders' logs."""

    kind = "network namespaces"
    unit = "frames"

    def __init__(self, services: Mapping[str, Sequence[int]], logs: Path, *, with_user: bool | None = None) -> None:
        super().__init__(services)
        self._logs = logs
        self._with_user = variant() if with_user is None else with_user
        self._first: dict[str, FirstProcess] = {}
        self._relay: asyncio.subprocess.Process | None = None

    def open(self) -> None:
        if self._with_user is None:
            raise ConfigError(f"no network namespaces here: {namespaces_problem()}")
        try:
            new = ["--user", "--map-root-user"] if self._with_user else []
            self._first[SWITCH] = FirstProcess(
                SWITCH, LOOPBACK, ["unshare", *new, *self._switch_namespaces(), "--"], {}, self._log(SWITCH)
            )
            self._first[SWITCH].start()
            self._wait_for(SWITCH)
            self._prepare_switch()
            for host in self.hosts:
                self._start(host)
            for host in self.hosts:
                self._wait_for(host)
                self._connect(host)
        except (ProcessError, ConfigError, OSError) as error:
            self.close()
            raise ConfigError(f"cannot create network namespaces: {error}") from error

    def _switch_namespaces(self) -> tuple[str, ...]:
        return ("--net",)

    def _prepare_switch(self) -> None:
        self._run(SWITCH, "ip link set lo up; ip link add br0 type bridge; ip link set br0 up")

    def _start(self, host: str) -> None:
        """Start the first process of a host without waiting for it to be ready."""
        before = [*self._enter(SWITCH, net=False), "unshare", "--net", "--"]
        ports = {port: port for port in self.services[host]}
        self._first[host] = FirstProcess(host, self.address(host), before, ports, self._log(host))
        self._first[host].start()

    def _wait_for(self, host: str) -> None:
        while not self._first[host].ready():
            time.sleep(_POLL_S)

    def _log(self, name: str) -> Path:
        return self._logs / f"forwarder-{name}.log"

    def _pid(self, name: str) -> int:
        """Return the PID of a process in the host's namespaces."""
        return self._first[name].pid

    def _connect(self, host: str) -> None:
        """Connect the host to the switch with a veth pair. Its MAC address is fixed, because peers cache it."""
        number = 1 + self.hosts.index(host)
        port = self._port(host)
        self._run(
            SWITCH,
            f"ip link add {port} type veth peer name eth0 address 02:00:00:00:00:{number:02x} netns {self._pid(host)}; "
            f"ip link set {port} master br0 up",
        )
        self._run(
            host,
            "ip link set lo up; ip link set eth0 up; "
            f"ip addr add {self.address(host)}/24 dev eth0; ip route replace default dev eth0",
        )

    def address(self, host: str) -> str:
        """Return the IP address at which other hosts reach this host."""
        return f"{SUBNET}.{1 + self.hosts.index(host)}"

    def inside(self, host: str, *, refuses_root: bool = False) -> tuple[str, ...]:
        return (*self._enter(host), *self._without_root(refuses_root))

    def _without_root(self, wanted: bool) -> tuple[str, ...]:
        """Return the wrapper that leaves the user namespace's root identity. Real root drops privileges itself."""
        needed = wanted and self._with_user and os.geteuid() != 0
        return NAMESPACE if needed else ()

    def listen(self, host: str) -> str:
        return "0.0.0.0"

    def reach(self, src: str, dst: str, port: int) -> tuple[str, int]:
        assert src in self.hosts
        assert port in self.services[dst], f"port {port} is not a declared service of {dst}"
        return self.address(dst), port

    async def _apply(self) -> None:
        rules = [
            f"iifname {self._all_ports(way.src)} oifname {self._all_ports(way.dst)} counter drop "
            f'comment "{way.src}>{way.dst}"'
            for way in sorted(self.ways | self.impaired.keys())
        ]
        script = f"add table bridge {_TABLE}\ndelete table bridge {_TABLE}\n"
        if rules:
            chain = f"type filter hook forward priority 0; policy accept; {'; '.join(rules)};"
            script += f"table bridge {_TABLE} {{ chain cut {{ {chain} }}; }}\n"
        if self.impaired:
            await self._tell_relay()
        else:
            self._end_relay()
        await self._nft("-f", "-", script=script)

    async def stopped(self) -> dict[DirectedLink, Stopped]:
        if not self.ways:
            return {}
        counters = read_counters(await self._nft("-j", "list", "table", "bridge", _TABLE))
        return {way: each for way, each in counters.items() if way in self.ways}

    async def carried(self) -> dict[DirectedLink, Carried]:
        if not self.impaired:
            return {}
        async with self._changing:
            return await self._tell_relay()

    async def _tell_relay(self) -> dict[DirectedLink, Carried]:
        """Send the impaired links to the relay and return its counters. Raises `ConfigError` if it has exited."""
        if self._relay is None:
            self._relay = await asyncio.create_subprocess_exec(
                *self._enter(SWITCH),
                *(sys.executable, "-m", "plasmacloud.sandbox.network.relay"),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=environment(),
            )
        assert self._relay.stdin is not None
        assert self._relay.stdout is not None
        numbers = {host: number for number, host in enumerate(self.hosts, start=1)}
        names = {f"{numbers[way.src]}>{numbers[way.dst]}": way for way in self.impaired if way not in self.ways}
        ends = {host for way in self.impaired for host in (way.src, way.dst)}
        ports = {numbers[host]: self._port(host) for host in ends}
        lines = RelayConfig(ports, {name: self.impaired[way] for name, way in names.items()})
        self._relay.stdin.write(msgspec.json.encode(lines))
        async with asyncio.timeout(COMMAND_S):
            answer = await self._relay.stdout.readline()
        if not answer:
            raise ConfigError("the relay process for impaired links has exited")
        return {names[name]: each for name, each in msgspec.json.decode(answer, type=dict[str, Carried]).items()}

    def _end_relay(self) -> None:
        if self._relay is not None and self._relay.returncode is None:
            self._relay.kill()
        self._relay = None

    def close(self) -> None:
        self._end_relay()
        for process in reversed(self._first.values()):
            process.kill()
        self._first.clear()

    # -- commands ----------------------------------------------------------------------------------------------

    def _port(self, host: str) -> str:
        return f"v{1 + self.hosts.index(host)}"

    def _all_ports(self, host: str) -> str:
        """Return the nftables expression for the switch ports on which a cut blocks the host."""
        return f'"{self._port(host)}"'

    def _enter(self, name: str, *, net: bool = True) -> tuple[str, ...]:
        user = ("--user", "--preserve-credentials") if self._with_user else ()
        words = ("nsenter", "--target", str(self._pid(name)), *user, *(("--net",) if net else ()), "--")
        return words if len(words) > 4 else ()

    def run_in_network(self, name: str, script: str) -> str:
        """Run a shell script in the network namespace of a host or of `SWITCH`, and return its output."""
        return self._run(name, script)

    def _run(self, name: str, script: str) -> str:
        """Run a shell script on a host. Raises `ConfigError` if it fails."""
        command = [*self._enter(name), "sh", "-e", "-c", script]
        done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_S, env=environment())
        if done.returncode != 0:
            raise ConfigError(f"{script.split(';')[0]}: {done.stderr.strip() or f'status {done.returncode}'}")
        return done.stdout

    async def _nft(self, *words: str, script: str = "") -> bytes:
        """Run nft on the switch; a script is applied atomically. Raises `ConfigError` if it fails."""
        child = await asyncio.create_subprocess_exec(
            *self._enter(SWITCH),
            "nft",
            *words,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment(),
        )
        try:
            async with asyncio.timeout(COMMAND_S):
                out, err = await child.communicate(script.encode())
        finally:
            if child.returncode is None:
                child.kill()
        if child.returncode != 0:
            raise ConfigError(f"nft: {err.decode(errors='replace').strip()}")
        return out


class _Counter(msgspec.Struct):
    packets: int
    bytes: int


class _Expression(msgspec.Struct):
    counter: _Counter | None = None


class _Rule(msgspec.Struct):
    comment: str = ""
    expr: list[_Expression] = []


class _Entry(msgspec.Struct):
    rule: _Rule | None = None


class _Listing(msgspec.Struct):
    nftables: list[_Entry]


def read_counters(listing: bytes) -> dict[DirectedLink, Stopped]:
    """Parse the counters from the output of ``nft -j list table`` (see libnftables-json(5))."""
    found: dict[DirectedLink, Stopped] = {}
    for entry in msgspec.json.decode(listing, type=_Listing).nftables:
        for expression in entry.rule.expr if entry.rule is not None else ():
            if entry.rule is not None and expression.counter is not None:
                src, _, dst = entry.rule.comment.partition(">")
                found[DirectedLink(src, dst)] = Stopped(expression.counter.packets, expression.counter.bytes)
    return found


def namespaces_problem() -> str | None:
    """Return why network namespaces are unavailable here, or None if they work. The probe runs once per process."""
    return _tried()[1]


def variant() -> bool | None:
    """Return whether the network needs a user namespace, or None if namespaces are unavailable."""
    return _tried()[0]


@functools.lru_cache(maxsize=1)
def _tried() -> tuple[bool | None, str | None]:
    missing = [
        name for name in ("unshare", "nsenter", "ip", "nft") if shutil.which(name, path=environment()["PATH"]) is None
    ]
    if missing:
        return None, f"cannot find {', '.join(missing)} (on Debian: apt-get install util-linux iproute2 nftables)"
    problems: list[str] = []
    for with_user in (True, False) if os.geteuid() == 0 else (True,):
        problem = _try(with_user)
        if problem is None:
            return with_user, None
        problems.append(problem)
    hint = "" if os.geteuid() == 0 else " (the system must allow user namespaces, unless you run as root)"
    return None, "; ".join(dict.fromkeys(problems)) + hint


def _try(with_user: bool) -> str | None:
    """Try to create a bridge, a veth pair and a bridge rule in a temporary namespace. Return the error, if any."""
    script = (
        "ip link add br0 type bridge && ip link add v1 type veth peer name e1 && ip link set v1 master br0 && "
        "nft 'table bridge t { chain c { type filter hook forward priority 0; iifname \"v1\" counter drop; }; }' && "
        "unshare --net -- true && unshare --user --map-user=1000 --map-group=1000 -- true"
    )
    user = ["--user", "--map-root-user"] if with_user else []
    command = ["unshare", *user, "--net", "--", "sh", "-c", script]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_S, env=environment())
    except (OSError, subprocess.SubprocessError) as error:
        return str(error)
    if done.returncode == 0:
        return None
    said = done.stderr.strip().splitlines()
    return said[-1] if said else f"exit status {done.returncode}"
