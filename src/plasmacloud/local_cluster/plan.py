"""The nodes and ports of a `plasma up` cluster.

Node addresses are part of the cluster's membership, so they are chosen once, saved in the data directory and reused on
every later run.
"""

import errno
import os
import socket
from collections.abc import Sequence
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.directories import contents
from plasmacloud.base.process import free_ports
from plasmacloud.base.units import format_size

HOST = "127.0.0.1"
DEFAULT_PORTS = ((2379, 2380), (22379, 22380), (32379, 32380))
PLAN_FILE = "cluster.json"
_DERIVED_PORTS = 33
"""How many ports from each store port on may be given to other servers."""
_LEAST_FREE_BYTES = 200 << 20
"""The free space below which a slow start is blamed on the disk. Each member preallocates two WAL segments."""


class NodePlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The name and local ports of one node."""

    name: str
    client_port: int
    peer_port: int

    @property
    def client(self) -> str:
        return f"{HOST}:{self.client_port}"

    @property
    def peer(self) -> str:
        return f"{HOST}:{self.peer_port}"


class ClusterPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The nodes of the cluster in one data directory."""

    nodes: tuple[NodePlan, ...]
    tls: bool = False

    @property
    def endpoints(self) -> tuple[str, ...]:
        return tuple(node.client for node in self.nodes)

    @property
    def initial_cluster(self) -> str:
        """The value of `plasma chainfire serve --initial-cluster`."""
        return ",".join(f"{node.name}={node.peer}" for node in self.nodes)


def new_plan(port_base: int | None, *, tls: bool = False) -> ClusterPlan:
    """Plan three nodes, with or without TLS.

    With ``port_base``, their client ports are base, base + 10 and base + 20, and each peer port is one higher.
    """
    ports = (
        DEFAULT_PORTS if port_base is None else tuple((port_base + step, port_base + step + 1) for step in (0, 10, 20))
    )
    return ClusterPlan(tuple(NodePlan(f"n{number}", *pair) for number, pair in enumerate(ports, 1)), tls)


def load_plan(data_dir: Path, port_base: int | None, *, tls: bool = False) -> tuple[ClusterPlan, bool]:
    """Return the directory's plan and whether it already existed. Raises `ConfigError`.

    An existing cluster can switch to ``tls``, because all its nodes restart together. It never falls back to plain
    text.
    """
    path = data_dir / PLAN_FILE
    try:
        plan = msgspec.json.decode(path.read_bytes(), type=ClusterPlan)
    except FileNotFoundError:
        if (data_dir / "machines.json").exists():
            raise ConfigError(
                f"the cluster in {data_dir} has virtual machines", hint="add --vms, or choose another --data-dir"
            ) from None
        if data_dir.exists() and contents(os.listdir(data_dir)) - {"up.lock"}:
            raise ConfigError(
                f"{data_dir} is not empty and was not created by `plasma up`", hint="choose another with --data-dir"
            ) from None
        return new_plan(port_base, tls=tls), False
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from error
    if port_base is not None and plan.nodes != new_plan(port_base).nodes:
        raise ConfigError(
            f"the cluster in {data_dir} listens at {', '.join(plan.endpoints)}, and its addresses cannot change",
            hint="leave out --port-base, or start a new cluster with another --data-dir",
        )
    return msgspec.structs.replace(plan, tls=plan.tls or tls), True


def save_plan(plan: ClusterPlan, data_dir: Path) -> None:
    (data_dir / PLAN_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(plan), indent=2) + b"\n")


def check_ports(plan: ClusterPlan, *, fixed: bool) -> None:
    """Raise `ConfigError` if a port is taken. ``fixed`` means that the cluster exists and its ports cannot change."""
    for node in plan.nodes:
        for port in (node.client_port, node.peer_port):
            check_port(port, f"node {node.name}", fixed=fixed)


def check_port(port: int, who: str, *, fixed: bool) -> None:
    """Check one port like `check_ports`. ``who`` names its user in the error message."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError as error:
            what = "is taken" if error.errno == errno.EADDRINUSE else f"cannot be used: {error.strerror}"
            raise ConfigError(
                f"port {port}, which {who} needs, {what}",
                hint="stop what uses it, or start another cluster with --data-dir and --port-base"
                if fixed
                else "choose other ports, for instance with --port-base 12379",
            ) from error


def spare_port(endpoints: Sequence[str]) -> int:
    """Return a free port that no server of the cluster with these store endpoints will need."""
    bases = [int(endpoint.rpartition(":")[2]) for endpoint in endpoints]
    while True:  # This ends, because `free_ports` does not repeat itself and raises when no port is left.
        (port,) = free_ports(1)
        if not any(base <= port < base + _DERIVED_PORTS for base in bases):
            return port


def late_hint(data_dir: Path, free_bytes: int) -> str:
    """Return the hint for a cluster that did not become ready in time."""
    if free_bytes < _LEAST_FREE_BYTES:
        return f"{data_dir} has only {format_size(free_bytes)} free: free some space, or choose another --data-dir"
    return "allow more time with --ready-timeout"
