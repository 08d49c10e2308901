"""What `plasma up` runs, and what it does when a node ends: decisions only.

The addresses of the nodes are part of the cluster's membership, so they are chosen once, written beside the data, and
taken from there on every later run.
"""

import errno
import os
import socket
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.directories import contents
from plasmacloud.base.units import format_size

HOST = "127.0.0.1"
DEFAULT_PORTS = ((2379, 2380), (22379, 22380), (32379, 32380))
PLAN_FILE = "cluster.json"
_LEAST_FREE_BYTES = 200 << 20
"""Three members of the store prepare two segments of their logs each: 32 MiB."""


class NodePlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One node: its name and where it listens on this machine."""

    name: str
    client_port: int
    peer_port: int

    @property
    def client(self) -> str:
        """Address for clients."""
        return f"{HOST}:{self.client_port}"

    @property
    def peer(self) -> str:
        """Address for the other nodes."""
        return f"{HOST}:{self.peer_port}"


class ClusterPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The cluster of one data directory."""

    nodes: tuple[NodePlan, ...]
    tls: bool = False

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Where clients reach it."""
        return tuple(node.client for node in self.nodes)

    @property
    def initial_cluster(self) -> str:
        """The founding members, as `plasma chainfire serve` wants them."""
        return ",".join(f"{node.name}={node.peer}" for node in self.nodes)


def new_plan(port_base: int | None, *, tls: bool = False) -> ClusterPlan:
    """Three nodes, with TLS or without.

    With ``port_base`` they listen on base, base + 1; base + 10, base + 11; base + 20, base + 21.
    """
    ports = (
        DEFAULT_PORTS if port_base is None else tuple((port_base + step, port_base + step + 1) for step in (0, 10, 20))
    )
    return ClusterPlan(tuple(NodePlan(f"n{number}", *pair) for number, pair in enumerate(ports, 1)), tls)


def load_plan(data_dir: Path, port_base: int | None, *, tls: bool = False) -> tuple[ClusterPlan, bool]:
    """The plan of a directory, and whether it was there before. Raises `ConfigError`.

    A cluster that exists takes ``tls`` up, for its nodes are all started anew; it does not fall back by itself.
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
                f"{data_dir} is not empty and was not made by `plasma up`", hint="choose another with --data-dir"
            ) from None
        return new_plan(port_base, tls=tls), False
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from error
    if port_base is not None and plan.nodes != new_plan(port_base).nodes:
        raise ConfigError(
            f"the cluster in {data_dir} lives at {', '.join(plan.endpoints)}, and its addresses cannot change",
            hint="leave out --port-base, or start a new cluster with another --data-dir",
        )
    return msgspec.structs.replace(plan, tls=plan.tls or tls), True


def save_plan(plan: ClusterPlan, data_dir: Path) -> None:
    """Write the plan beside the data."""
    (data_dir / PLAN_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(plan), indent=2) + b"\n")


def check_ports(plan: ClusterPlan, *, fixed: bool) -> None:
    """Raise `ConfigError` when a port is taken. ``fixed``: the cluster exists, so other ports are no way out."""
    for node in plan.nodes:
        for port in (node.client_port, node.peer_port):
            check_port(port, f"node {node.name}", fixed=fixed)


def check_port(port: int, who: str, *, fixed: bool) -> None:
    """As `check_ports`, for one of them. ``who`` needs it, for the message."""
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


def late_hint(data_dir: Path, free_bytes: int) -> str:
    """What helps a cluster that does not become ready in time."""
    if free_bytes < _LEAST_FREE_BYTES:
        return f"{data_dir} has only {format_size(free_bytes)} free: make room, or choose another --data-dir"
    return "more time: --ready-timeout"
