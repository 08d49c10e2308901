"""The IAM deployment: a three-member store, two identity servers and a service that authenticates its callers.

Each runs on its own host in a partitionable network and is started with an operator's command line. The lab can reach
all of them during any partition.
"""

import os
import secrets
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.targets.chainfire.target import PROGRAM, ChainFire
from plasmacloud.lab.targets.iam.administrators import NAME
from plasmacloud.lab.targets.iam.servers import IdentityServers
from plasmacloud.sandbox.network.base import DirectedLink, Network, both

MEMBERS: Final = 3
SERVERS: Final = ("iam1", "iam2")
SERVICE: Final = "service"
TIMEOUT_MS: Final = 1000
"""The timeout of the servers and the service for requests to the store."""
_COMMAND_S: Final = 60.0


class Site:
    """The processes and their network; initially only the network runs. ``asking`` selects `canary_service`."""

    def __init__(self, data: Path, logs: Path, *, asking: bool = False, slowdown: int = 1) -> None:
        self.slowdown = slowdown
        """The factor by which the timeouts of the servers, and the timeouts and periods of their clients, grow."""
        self.ports = dict(zip((*SERVERS, SERVICE), free_ports(len(SERVERS) + 1), strict=True))
        beside = {name: (port,) for name, port in self.ports.items()}
        self.store = Cluster(ChainFire(), MEMBERS, data / "store", logs, cuttable=True, beside=beside)
        assert self.store.network is not None, "the suite has checked that network namespaces are available"
        self.network: Network = self.store.network
        self.listening: set[str] = set()
        """The names of the identity servers that are currently listening."""
        self.password = secrets.token_urlsafe(24)
        self._data = data
        self._commands = 0
        self.programs = {name: self._program(name, self._identity_server(name), logs) for name in SERVERS}
        serve = self._asking_service() if asking else self._service()
        self.programs[SERVICE] = self._program(SERVICE, serve, logs)

    @property
    def endpoints(self) -> list[str]:
        """The store's client addresses, as reached from the lab."""
        return [str(node.spec.client) for node in self.store.nodes.values()]

    def servers(self, *names: str) -> IdentityServers:
        """Return new connections to the named identity servers, or to all of them."""
        return IdentityServers({name: self.ports[name] for name in names or SERVERS}, self.listening)

    def processes(self) -> Mapping[str, ManagedProcess]:
        return {**{name: node.process for name, node in self.store.nodes.items()}, **self.programs}

    def store_links(self, hosts: Sequence[str]) -> tuple[DirectedLink, ...]:
        """Return the network paths between ``hosts`` and the store members, in both directions."""
        return tuple(way for host in hosts for member in self.store.names for way in both(host, member))

    async def plasma(self, *arguments: str, password: bool = False) -> tuple[int, str]:
        """Run `plasma` as the administrator and return its exit status and output.

        With ``password``, the path of a file with the administrator's password is appended to the arguments.
        """
        self._commands += 1
        words = list(arguments)
        if password:
            file = self._data / "password"
            file.touch(mode=0o600)
            file.write_text(self.password)
            words.append(str(file))
        log = self._data / f"command-{self._commands}.out"
        env = {**os.environ, "XDG_CONFIG_HOME": str(self._data), "COLUMNS": "100", "NO_COLOR": "1"}
        child = ManagedProcess("plasma", [*PROGRAM, *words], log_path=log, env=env)
        status = await child.run(_COMMAND_S)
        return status, log.read_text(errors="replace").strip()

    async def initialize(self) -> tuple[int, str]:
        """Create the first administrator."""
        endpoints = ",".join(self.endpoints)
        return await self.plasma("iam", "init", NAME, "--endpoints", endpoints, "--new-password-file", password=True)

    async def log_in(self) -> tuple[int, str]:
        """Log the administrator in, for later `plasma` commands."""
        urls = ",".join(f"http://127.0.0.1:{port}" for port in map(self.ports.__getitem__, SERVERS))
        return await self.plasma("login", NAME, "--server", urls, "--password-file", password=True)

    def close(self) -> None:
        """Kill all processes and remove the network."""
        try:
            for process in self.programs.values():
                process.kill()
        finally:
            self.store.kill_all()

    # -- command lines -----------------------------------------------------------------------------------------

    def _program(self, name: str, argv: Sequence[str], logs: Path) -> ManagedProcess:
        return ManagedProcess(name, [*self.network.inside(name), *argv], log_path=logs / f"{name}.log")

    def _identity_server(self, name: str) -> list[str]:
        return [*PROGRAM, "iam", "serve", *self._listening(name), *self._storing(name)]

    def _service(self) -> list[str]:
        return [*PROGRAM, "vm", "serve", "--iam", *self._listening(SERVICE), *self._storing(SERVICE)]

    def _asking_service(self) -> list[str]:
        servers = [self.network.reach(SERVICE, name, self.ports[name]) for name in SERVERS]
        asked = ",".join(f"{host}:{port}" for host, port in servers)
        listen = f"{self.network.listen(SERVICE)}:{self.ports[SERVICE]}"
        return [
            sys.executable,
            "-m",
            "plasmacloud.lab.targets.iam.canary_service",
            "--listen",
            listen,
            "--servers",
            asked,
        ]

    def _listening(self, name: str) -> list[str]:
        """Return the listen flags. ``--insecure`` is safe because the network is isolated."""
        return ["--listen", f"{self.network.listen(name)}:{self.ports[name]}", "--insecure"]

    def _storing(self, name: str) -> list[str]:
        specs = [self.store[member].spec for member in self.store.names]
        reached = [self.network.reach(name, spec.name, spec.client.port) for spec in specs]
        endpoints = ",".join(f"{host}:{port}" for host, port in reached)
        return ["--endpoints", endpoints, "--timeout", f"{TIMEOUT_MS * self.slowdown}ms"]
