"""The machines of `plasma up --vms` and their roles.

Each host has the roles store and host, and two more machines have the role pool. The machines have fixed
addresses behind a bridge, and some loopback ports are forwarded to them.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.directories import contents
from plasmacloud.cluster.roles import HOST_PORT, IMAGE_PORT, PEER_PORT, STORE_PORT
from plasmacloud.local_cluster.plan import DEFAULT_PORTS, HOST, PLAN_FILE, check_port
from plasmacloud.sandbox.cloud.plan import CloudPlan, MachinePlan

MACHINES_FILE = "machines.json"
STORAGE, SECOND_STORAGE = "storage", "storage2"
_STOP_GUESTS = "30s"  # Ctrl-C gives a machine only a minute.


class HostPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A host, and the loopback ports forwarded to its store member and its VM consoles."""

    name: str
    client_port: int
    console_port: int

    @property
    def client(self) -> str:
        """The client address of the host's store member."""
        return f"{HOST}:{self.client_port}"

    @property
    def console(self) -> str:
        """The address at which `plasma vm console` reaches the host."""
        return f"{HOST}:{self.console_port}"

    @property
    def services(self) -> Mapping[int, int]:
        """The host's forwarded ports, by loopback port."""
        return {self.client_port: STORE_PORT, self.console_port: HOST_PORT}


class MachinesPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The hosts of one data directory."""

    hosts: tuple[HostPlan, ...]

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The store endpoints for clients outside the simulated machines."""
        return tuple(host.client for host in self.hosts)

    @property
    def image_ports(self) -> Mapping[str, int]:
        """The loopback port forwarded to each storage server's image upload port, by machine name."""
        return {name: host.console_port + 1 for name, host in zip((STORAGE, SECOND_STORAGE), self.hosts, strict=False)}

    @property
    def console(self) -> str:
        """The address of the web console, on the port after those of the third host."""
        return f"{HOST}:{self.hosts[-1].console_port + 1}"

    @property
    def services(self) -> dict[str, Mapping[int, int]]:
        """The forwarded ports of each machine, by loopback port."""
        storages = {name: {port: IMAGE_PORT} for name, port in self.image_ports.items()}
        return {**{host.name: host.services for host in self.hosts}, **storages}


def load_machines(data_dir: Path, port_base: int | None) -> tuple[MachinesPlan, bool]:
    """Return the directory's plan and whether it already existed. Raises `ConfigError`."""
    path = data_dir / MACHINES_FILE
    ports = (
        DEFAULT_PORTS if port_base is None else tuple((port_base + step, port_base + step + 1) for step in (0, 10, 20))
    )
    new = MachinesPlan(tuple(HostPlan(f"h{number}", *pair) for number, pair in enumerate(ports, 1)))
    try:
        found = msgspec.json.decode(path.read_bytes(), type=MachinesPlan)
    except FileNotFoundError:
        if (data_dir / PLAN_FILE).exists():
            raise ConfigError(
                f"the cluster in {data_dir} has no virtual machines",
                hint="leave out --vms, or start another one: --data-dir plasma-vms",
            ) from None
        if contents(os.listdir(data_dir)) - {"up.lock"}:
            raise ConfigError(
                f"{data_dir} is not empty and was not created by `plasma up --vms`",
                hint="choose another with --data-dir",
            ) from None
        return new, False
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from error
    return (found if port_base is None else new), True


def save_machines(plan: MachinesPlan, data_dir: Path) -> None:
    (data_dir / MACHINES_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(plan), indent=2) + b"\n")


def check_machine_ports(plan: MachinesPlan) -> None:
    """Raise `ConfigError` when a port is taken."""
    for name, ports in plan.services.items():
        for port in ports:
            check_port(port, name, fixed=False)
    check_port(int(plan.console.rpartition(":")[2]), "the console", fixed=False)


def cloud_plan(
    plan: MachinesPlan, addresses: Mapping[str, str], api_ports: Mapping[str, int], data_dir: Path
) -> CloudPlan:
    """Describe the cloud, given each machine's address on the bridge and the loopback port of its machine API.

    Servers advertise their loopback ports, because users cannot reach the bridge. The roles connect to the store
    directly, and not through these ports.
    """
    members = ",".join(f"{host.name}={addresses[host.name]}:{PEER_PORT}" for host in plan.hosts)
    store = {"endpoints": ",".join(f"{addresses[host.name]}:{STORE_PORT}" for host in plan.hosts)}
    roles: dict[str, dict[str, dict[str, Any]]] = {
        name: {"cluster": {"advertise": f"{HOST}:{port}", **store}} for name, port in api_ports.items()
    }
    for host in plan.hosts:
        roles[host.name]["store"] = {"initial-cluster": members, "advertise-client": host.client}
        roles[host.name]["host"] = {"advertise": host.console, "stop-timeout": _STOP_GUESTS, **store}
    for name, port in plan.image_ports.items():
        roles[name]["pool"] = {"advertise-images": f"{HOST}:{port}", "host": "", **store}
    # The user's variables, such as PLASMA_HOST_RUN_LEASE, are the only way to change a role's other flags.
    variables = {name: value for name, value in os.environ.items() if name.startswith("PLASMA_")}
    machines = (
        MachinePlan(name, addresses[name], data_dir / name, roles[name], environment=variables) for name in roles
    )
    return CloudPlan(tuple(machines), tls=False)
