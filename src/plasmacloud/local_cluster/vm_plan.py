"""The machines of `plasma up --vms` and their roles.

Each of the three hosts has the roles and the two links of an installed machine. The machines have fixed addresses
behind two bridges, and some loopback ports are forwarded to them.
"""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.directories import contents
from plasmacloud.cluster.roles import CLUSTER_PORT, HOST_PORT, IMAGE_PORT, PEER_PORT, STORE_PORT
from plasmacloud.local_cluster.plan import DEFAULT_PORTS, HOST, PLAN_FILE, check_port, spare_port
from plasmacloud.sandbox.cloud.plan import CloudPlan, MachinePlan

MACHINES_FILE = "machines.json"
SECOND_LINK: Final = 1
_STORAGE_MACHINES: Final = ("storage", "storage2")
"""The machines on which the data directories of releases up to 0.7.0 have their disks."""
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
    def console(self) -> str:
        """The address of the web console, on the port after those of the third host."""
        return f"{HOST}:{self.hosts[-1].console_port + 1}"


class ServerPorts(NamedTuple):
    """The loopback ports of a machine's API and of its pool's image port. Clients learn them from the store."""

    cluster: int
    images: int | None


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
    for host in plan.hosts:
        for port in host.services:
            check_port(port, host.name, fixed=False)
    check_port(int(plan.console.rpartition(":")[2]), "the console", fixed=False)


def choose_ports(plan: MachinesPlan, data_dir: Path) -> dict[str, ServerPorts]:
    """Return free ports for each machine. The hosts serve the disks, unless the directory has storage machines."""
    hosts = [host.name for host in plan.hosts]
    pools = _STORAGE_MACHINES if any((data_dir / name / "pool").exists() for name in _STORAGE_MACHINES) else hosts
    return {
        name: ServerPorts(spare_port(plan.endpoints), spare_port(plan.endpoints) if name in pools else None)
        for name in dict.fromkeys((*hosts, *pools))
    }


def forwarded_ports(plan: MachinesPlan, ports: Mapping[str, ServerPorts]) -> dict[str, dict[int, int]]:
    """Return the forwarded ports of each machine, by loopback port."""
    services = {
        name: {own.cluster: CLUSTER_PORT, **({own.images: IMAGE_PORT} if own.images else {})}
        for name, own in ports.items()
    }
    for host in plan.hosts:
        services[host.name] |= host.services
    return services


def cloud_plan(
    plan: MachinesPlan, ports: Mapping[str, ServerPorts], address_on: Callable[[str, int], str], data_dir: Path
) -> CloudPlan:
    """Describe the cloud. ``address_on`` returns a machine's address on a numbered link.

    Servers advertise their loopback ports, because users cannot reach the bridge. The roles connect to the store
    directly, and not through these ports.
    """
    members = ",".join(f"{host.name}={address_on(host.name, 0)}:{PEER_PORT}" for host in plan.hosts)
    store = {"endpoints": ",".join(f"{address_on(host.name, 0)}:{STORE_PORT}" for host in plan.hosts)}
    roles: dict[str, dict[str, dict[str, Any]]] = {}
    for name, own in ports.items():
        roles[name] = {"cluster": {"advertise": f"{HOST}:{own.cluster}", **store}}
        if own.images:
            separate = {"host": ""} if name in _STORAGE_MACHINES else {}
            roles[name]["pool"] = {"advertise-images": f"{HOST}:{own.images}", **separate, **store}
    for host in plan.hosts:
        roles[host.name] |= {
            "store": {"initial-cluster": members, "advertise-client": host.client},
            "host": {"advertise": host.console, "stop-timeout": _STOP_GUESTS, **store},
            "api": store,
            "backup": {},  # It recognizes its default directory by the machine's own list of endpoints.
        }
    # The user's variables, such as PLASMA_HOST_RUN_LEASE, are the only way to change a role's other flags.
    variables = {name: value for name, value in os.environ.items() if name.startswith("PLASMA_")}
    machines = (
        MachinePlan(
            name,
            address_on(name, 0),
            data_dir / name,
            roles[name],
            {"second-address": address_on(name, SECOND_LINK)},
            variables,
        )
        for name in roles
    )
    return CloudPlan(tuple(machines), tls=False)
