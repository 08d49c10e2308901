"""A real cloud for tests: machines that run `plasma server`, with only the roles that the test needs.

Typical use::

    with Cloud(tmp_path, {"h1": roles("store", "pool", "host")}) as cloud:
        cloud.start()
        cloud.on("h1").ok("vm", "create", "ticker", "t1")
"""

import asyncio
import os
import re
import subprocess
from types import SimpleNamespace

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import free_ports, launch
from plasmacloud.base.system_tools import environment
from plasmacloud.sandbox.cloud.local_cloud import LocalCloud
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS, CloudPlan, MachinePlan, roles
from plasmacloud.sandbox.network.machines import Machines, machines_problem
from plasmacloud.vmc.qemu_programs import find_qemu
from support.cli import Cli
from support.wait import DEADLINE_S, wait_until

THREE_HOSTS = {name: roles("store", "pool", "host") for name in ("h1", "h2", "h3")}
"""The smallest cloud in which any machine may die."""
cloud_timeout = pytest.mark.timeout(8 * DEADLINE_S)
"""The marker for tests with a cloud. Each wait has its own deadline, which explains more."""
_LOG_TAIL = 1500


def require_qemu():
    try:
        find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))


def require_namespaces():
    if problem := machines_problem():
        pytest.skip(problem)


def loopback_addresses(count):
    """Return addresses on which the usual ports are free. They are derived from a port of this worker's range."""
    high, low = divmod(free_ports(1)[0], 256)
    return [f"127.{high}.{low}.{number}" for number in range(1, count + 1)]


class Ipv6Machines(Machines):
    """Machines whose only IPv4 address is loopback."""

    def address(self, host):
        return f"fd77::{1 + self.hosts.index(host)}"

    def _connect(self, host):
        super()._connect(host)
        self._run(host, f"ip address flush eth0 scope global; ip address add {self.address(host)}/64 dev eth0 nodad")


class Cloud:
    """Machines with the given role tables, by name. Nothing runs until `start`, or `init` and `join`.

    They have loopback addresses, which the test can reach. With ``namespaces``, each has its own network and
    processes instead. ``security`` is ``tls`` and ``closed`` of `CloudPlan`. The end of ``with`` kills everything.
    """

    def __init__(self, directory, machines=THREE_HOSTS, *, namespaces=False, ipv6=False, **security):
        if any("host" in tables or "pool" in tables for tables in machines.values()):
            require_qemu()
        if namespaces:
            require_namespaces()
        self.directory = directory
        (logs := directory / "logs").mkdir(parents=True)
        self._network = (Ipv6Machines if ipv6 else Machines)(list(machines), logs) if namespaces else None
        addresses = map(self._network.address, machines) if namespaces else loopback_addresses(len(machines))
        self.machines = {
            name: MachinePlan(name, address, directory / name, tables, environment=LONG_TIMERS)
            for (name, tables), address in zip(machines.items(), addresses, strict=True)
        }
        # After `start`, a failover does not wait, and VMs stay where the test has put them.
        self.plan = CloudPlan(tuple(self.machines.values()), restart_delay_s=0, auto_repair="off", **security)
        self._cloud = LocalCloud(self.plan, logs, self._network, timeout_s=3 * DEADLINE_S)
        self.servers = self._cloud.servers

    def __enter__(self):
        if self._network is not None:
            self._network.open()
        return self

    def __exit__(self, *_):
        self._cloud.close()
        if self._network is not None:
            self._network.close()

    def start(self):
        """Start all machines from generated configurations, and wait until they are ready."""
        asyncio.run(self._cloud.start())

    def init(self, name, *flags):
        """Run `plasma cluster init` on a machine until it is ready, and return the join tokens that it prints."""
        self.servers[name].start("cluster", "init", *self.identity_flags(name), *flags)
        self.wait_for_log(name, "nothing is protected")
        return re.findall(r"plasma cluster join (\S+)", self.log(name))

    def join(self, **tokens):
        """Run `plasma cluster join` on each named machine, and wait until all have joined."""
        for name, token in tokens.items():
            self.servers[name].start("cluster", "join", token, *self.identity_flags(name))
        for name in tokens:
            self.wait_for_log(name, "has joined the cluster")

    def identity_flags(self, name):
        """Return a machine's flags for init and join. In namespaces, these commands find the address themselves."""
        machine = self.machines[name]
        address = () if self._network else ("--address", machine.address)
        return "--name", name, "--data-dir", machine.directory, "--roles", ",".join(machine.roles), *address

    def on(self, name, *, process=False):
        """Return the `Cli` of a machine's root user. It runs in this process, unless namespaces are in use."""
        server = self.servers[name]
        env = server.environment() | {"PLASMA_TIMEOUT": f"{DEADLINE_S / 4:g}s"}
        if process or self._network is not None:
            return _ProcessCli(*server.command(), env=env)
        return Cli(env=dict.fromkeys(os.environ) | env)

    def shell(self, name, script):
        """Run a shell script in a machine's namespaces, and return the completed process."""
        argv = [*self._network.inside(name), "sh", "-c", script]
        return subprocess.run(argv, capture_output=True, text=True, env=environment(), timeout=3 * DEADLINE_S)

    def power_off(self, name):
        if self._network is None:
            self.servers[name].kill()
        else:
            asyncio.run(self._cloud.power_off(name))

    def wait_until(self, condition, what):
        """Wait like `support.wait.wait_until`, and show the servers' logs on failure."""
        return wait_until(condition, what, explain=self.explain)

    def wait_until_protected(self, name):
        """Wait until `plasma status` on a machine says that any machine may die."""
        plasma = self.on(name)
        wait_until(
            lambda: plasma("status").exit_code == 0,
            "any machine may die",
            explain=lambda: plasma("status").output + self.explain(),
        )

    def wait_for_log(self, name, text):
        def logged():
            assert self.servers[name].process.running, self.explain()
            return text in self.log(name)

        self.wait_until(logged, f"{text!r} in the log of {name}")

    def log(self, name):
        """Return the output of a machine's supervisor."""
        return self.servers[name].process.log_path.read_text()

    def explain(self):
        logs = sorted([*self.directory.glob("logs/*-server.log"), *self.directory.glob("*/server/log/*.log")])
        return "\n".join(f"--- {log}\n{log.read_text(errors='replace')[-_LOG_TAIL:]}" for log in logs)


class _ProcessCli(Cli):
    """Runs each command as a process. The leading arguments include the program, and ``env`` is complete."""

    def __call__(self, *args, input="", env=None):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with launch([*self.args, *map(str, args)], env=self.env | (env or {}), text=True, **pipes) as process:
            try:
                stdout, stderr = process.communicate(input, 3 * DEADLINE_S)
            finally:
                process.kill()
        code = process.returncode
        exception = SystemExit(code) if code else None
        return SimpleNamespace(
            exit_code=code, stdout=stdout, stderr=stderr, output=stderr + stdout, exception=exception
        )
