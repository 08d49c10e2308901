"""The description of a local cloud: its machines, their roles and the places of their files."""

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.address import Address
from plasmacloud.base.tls import TlsFiles

DEFAULT_ROLES: Final = ("store", "pool", "host", "api", "identity", "console", "backup")
"""The roles that `plasma cluster init` and `join` give to the first three machines."""
STORE_PORT, PEER_PORT, CONSOLE_PORT, IDENTITY_PORT, API_PORT, HOST_PORT = 2379, 2380, 7360, 7370, 7380, 7390
LONG_TIMERS: Final = {
    "PLASMA_HOST_RUN_LEASE": "10s",
    "PLASMA_HOST_RUN_STOP_TIMEOUT": "30s",
    "PLASMA_MIN_FAILURE_TIMEOUT": "10s",
    "PLASMA_CHAINFIRE_SERVE_ELECTION_TIMEOUT": "1500ms",
    "PLASMA_CHAINFIRE_SERVE_HEARTBEAT_INTERVAL": "250ms",
}
"""A machine's environment for a starved computer. These timers still expire soon enough to test a failover."""
DEFAULT_RESTART_DELAY_S: Final = 15
"""The restart delay of a cluster whose operator has not chosen one."""

RoleTables = Mapping[str, Mapping[str, Any]]
"""The tables of a ``server.toml``, by role."""


def roles(*names: str, **tables: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return role tables, as in ``roles("store", "pool", host={"memory": "2GiB"})``."""
    return {name: dict(tables.get(name, {})) for name in (*names, *tables)}


@dataclass(frozen=True)
class MachinePlan:
    """One machine. ``directory`` is its absolute ``data-dir``, and also holds its configuration in ``etc``.

    The keys in ``roles`` and the top-level ``settings`` override the generated ones. ``python`` and ``environment``
    apply to `plasma server` and to the operator's commands.
    """

    name: str
    address: str
    directory: Path
    roles: RoleTables = field(default_factory=lambda: roles(*DEFAULT_ROLES))
    settings: Mapping[str, Any] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)
    python: str = sys.executable
    witness: bool = False

    @property
    def config(self) -> Path:
        return self.directory / "etc" / "server.toml"

    @property
    def pki(self) -> Path:
        return self.config.with_name("pki")

    @property
    def tls(self) -> TlsFiles:
        """The machine's certificate files, which exist only in a cloud with TLS."""
        return TlsFiles.of(self.pki, self.name)

    @property
    def run_dir(self) -> Path:
        """The state directory of `plasma server`."""
        return self.directory / "server"

    @property
    def store_endpoint(self) -> str:
        return str(Address(self.address, STORE_PORT))


@dataclass(frozen=True)
class CloudPlan:
    """A cloud, of which at least one machine has the store role. Without ``tls``, it is insecure and never closed.

    ``restart_delay_s`` and ``auto_repair`` replace the cluster's defaults, as an operator's commands would.
    """

    machines: tuple[MachinePlan, ...]
    tls: bool = True
    closed: bool = True
    restart_delay_s: int | None = None
    auto_repair: str | None = None

    @property
    def is_closed(self) -> bool:
        return self.tls and self.closed

    @property
    def store_machines(self) -> tuple[MachinePlan, ...]:
        return tuple(machine for machine in self.machines if "store" in machine.roles)

    @property
    def founder(self) -> MachinePlan:
        """The machine on which an operator would run `plasma cluster init`."""
        return self.store_machines[0]

    @property
    def has_static_store(self) -> bool:
        """Whether the store's members are listed in ``initial-cluster``, instead of joining the founder."""
        return "initial-cluster" in self.founder.roles["store"]
