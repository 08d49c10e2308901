"""Three empty machines, and the commands that make a cloud of them.

Machines in namespaces of their own; where the kernel refuses these, on loopback addresses, and a machine is killed
process by process.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import ManagedProcess
from plasmacloud.cluster.supervisor.machine_state import read_state
from plasmacloud.sandbox.network.machines import Machines, machines_problem
from plasmacloud.vmc.qemu_programs import find_qemu

NAMES = ("h1", "h2", "h3")
PLASMA = (sys.executable, "-m", "plasmacloud")
WITHIN_S = 120.0


class Cloud:
    """``network`` None: loopback."""

    def __init__(self, directory: Path, network: Machines | None) -> None:
        self.directory = directory
        self.network = network
        self.servers: dict[str, ManagedProcess] = {}

    def words(self, host: str, *command: str) -> list[str]:
        return [*(self.network.inside(host) if self.network else ()), *PLASMA, *command]

    def environment(self, host: str) -> dict[str, str]:
        return {**os.environ, "PLASMA_SERVER_CONFIG": str(self.directory / host / "server.toml")}

    def start(self, host: str, *command: str) -> None:
        """`plasma cluster init` or `join`: it stays."""
        place = ("--name", host, "--data-dir", str(self.directory / host / "data"))
        address = () if self.network else ("--address", f"127.60.0.{NAMES.index(host) + 1}")
        log = self.directory / f"{host}.log"
        words = self.words(host, "cluster", *command, *place, *address)
        self.servers[host] = ManagedProcess(host, words, log_path=log, env=self.environment(host))
        self.servers[host].start()

    def said(self, host: str) -> str:
        return (self.directory / f"{host}.log").read_text()

    def run(self, host: str, *command: str) -> subprocess.CompletedProcess[str]:
        words, env = self.words(host, *command), self.environment(host)
        return subprocess.run(words, input="", capture_output=True, text=True, env=env, timeout=300)

    def ask(self, host: str, *command: str) -> Any:
        """What a command answers there; None when it fails."""
        done = self.run(host, "-o", "json", *command)
        return json.loads(done.stdout) if done.returncode == 0 else None

    def kill(self, host: str) -> None:
        """Everything there, at once."""
        if self.network is not None:
            os.kill(self.network.pid(host), signal.SIGKILL)
            return
        state = read_state(self.directory / host / "data" / "server")
        assert state is not None
        for role in state.roles:
            os.kill(role.pid, signal.SIGKILL)

    def kill_server(self, host: str) -> None:
        """The supervisor alone."""
        self.servers[host].kill()

    def until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + WITHIN_S
        while (asked := time.monotonic()) and not condition():
            assert time.monotonic() < deadline, f"no {what}\n" + "\n".join(map(self.said, self.servers))
            time.sleep(min(3.0, 0.5 + time.monotonic() - asked))  # leaves the CPU to the servers after a command


@contextmanager
def machines(directory: Path, *, loopback: bool = False) -> Iterator[Machines | None]:
    if loopback or machines_problem() is not None:
        yield None
        return
    (directory / "network").mkdir()
    network = Machines(NAMES, directory / "network")
    try:
        network.open()
        yield network
    finally:
        network.close()


@contextmanager
def empty_cloud(tmp_path: Path, *, loopback: bool = False) -> Iterator[Cloud]:
    try:
        find_qemu()
    except ConfigError as error:
        pytest.skip(str(error))
    with machines(tmp_path, loopback=loopback) as network:
        made = Cloud(tmp_path, network)
        try:
            yield made
        finally:
            for server in made.servers.values():
                if server.running:
                    server.signal(signal.SIGTERM)
            for server in made.servers.values():
                server.stop(60.0)


def found(cloud: Cloud, roles: str = "") -> None:
    """Three commands, and a protected VM, t1."""
    cloud.start("h1", "init", "--roles", roles)
    cloud.until(lambda: "nothing is protected" in cloud.said("h1"), "first machine")
    tokens = re.findall(r"plasma cluster join (\S+)", cloud.said("h1"))
    assert len(tokens) == 2
    for host, token in zip(NAMES[1:], tokens, strict=True):
        cloud.start(host, "join", token, "--roles", roles or "store,pool,host")
    for host in NAMES[1:]:
        cloud.until(lambda host=host: "has joined the cluster" in cloud.said(host), host)  # type: ignore[misc]

    assert cloud.ask("h2", "vm", "launch", "ticker", "t1") is not None
    cloud.until(lambda: cloud.ask("h2", "status") is not None, "moment in which any machine may die")
