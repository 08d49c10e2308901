"""The machines of `plasma up --vms` and what runs on them: decisions only.

Each of the hosts runs a member of the store and `plasma host run`; two more machines serve the disks. They have
addresses of their own behind a bridge, always the same ones. Some ports of this machine's loopback lead to them.
"""

import os
import sys
from collections.abc import Mapping
from pathlib import Path

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.directories import contents
from plasmacloud.operations.local_cluster.plan import DEFAULT_PORTS, HOST, PLAN_FILE, check_port

MACHINES_FILE = "machines.json"
STORAGE, SECOND_STORAGE = "storage", "storage2"
CLIENT_PORT, PEER_PORT, CONSOLE_PORT, DISK_PORT, IMAGE_PORT = 2379, 2380, 7390, 10809, 10810
_STOP_GUESTS = "5s"


class HostPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One host, and which ports of loopback lead to its member of the store and to its consoles."""

    name: str
    client_port: int
    console_port: int

    @property
    def client(self) -> str:
        """Where clients reach the member."""
        return f"{HOST}:{self.client_port}"

    @property
    def console(self) -> str:
        """Where `plasma vm console` reaches the host."""
        return f"{HOST}:{self.console_port}"

    @property
    def services(self) -> Mapping[int, int]:
        """Ports of the host by ports of loopback."""
        return {self.client_port: CLIENT_PORT, self.console_port: CONSOLE_PORT}


class MachinesPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The hosts of one data directory."""

    hosts: tuple[HostPlan, ...]

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Where clients outside reach the store."""
        return tuple(host.client for host in self.hosts)

    @property
    def image_ports(self) -> Mapping[str, int]:
        """Which ports of loopback lead to where the storages take images: the next ones after those of two hosts."""
        return {name: host.console_port + 1 for name, host in zip((STORAGE, SECOND_STORAGE), self.hosts, strict=False)}

    @property
    def console(self) -> str:
        """Where the console is: the port behind those of the third host."""
        return f"{HOST}:{self.hosts[-1].console_port + 1}"

    @property
    def services(self) -> dict[str, Mapping[int, int]]:
        """Ports of each machine by ports of loopback."""
        storages = {name: {port: IMAGE_PORT} for name, port in self.image_ports.items()}
        return {**{host.name: host.services for host in self.hosts}, **storages}


def load_machines(data_dir: Path, port_base: int | None) -> tuple[MachinesPlan, bool]:
    """The plan of a directory, and whether it was there before. Raises `ConfigError`."""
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
                f"{data_dir} is not empty and was not made by `plasma up --vms`", hint="choose another with --data-dir"
            ) from None
        return new, False
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from error
    return (found if port_base is None else new), True


def save_machines(plan: MachinesPlan, data_dir: Path) -> None:
    """Write the plan beside the data."""
    (data_dir / MACHINES_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(plan), indent=2) + b"\n")


def check_machine_ports(plan: MachinesPlan) -> None:
    """Raise `ConfigError` when a port is taken."""
    for name, ports in plan.services.items():
        for port in ports:
            check_port(port, name, fixed=False)
    check_port(int(plan.console.rpartition(":")[2]), "the console", fixed=False)


def programs(plan: MachinesPlan, addresses: Mapping[str, str], data_dir: Path) -> dict[str, dict[str, list[str]]]:
    """Command lines by machine and program. ``addresses``: of the machines, as they reach each other."""
    plasma = [sys.executable, "-m", "plasmacloud"]
    members = {host.name: f"{addresses[host.name]}:{PEER_PORT}" for host in plan.hosts}
    endpoints = ",".join(f"{addresses[host.name]}:{CLIENT_PORT}" for host in plan.hosts)
    found: dict[str, dict[str, list[str]]] = {}
    for host in plan.hosts:
        directory = data_dir / host.name
        store = [*plasma, "chainfire", "serve", "--name", host.name, "--data-dir", str(directory / "store")]
        store += ["--listen-client", f"0.0.0.0:{CLIENT_PORT}", "--advertise-client", host.client]
        store += ["--listen-peer", members[host.name], "--insecure"]
        store += ["--initial-cluster", ",".join(f"{name}={peer}" for name, peer in members.items())]
        keeper = [*plasma, "host", "run", "--name", host.name, "--data-dir", str(directory / "host")]
        keeper += ["--listen", f"0.0.0.0:{CONSOLE_PORT}", "--advertise", host.console, "--insecure"]
        keeper += ["--stop-timeout", _STOP_GUESTS, "--endpoints", endpoints]
        found[host.name] = {"store": store, "host": keeper}
    for name, program in ((STORAGE, "pool"), (SECOND_STORAGE, "copy")):
        pool = [*plasma, "pool", "serve", "--data-dir", str(data_dir / name / "pool"), "--endpoints", endpoints]
        pool += ["--listen", f"{addresses[name]}:{DISK_PORT}", "--insecure", "--image-port", str(IMAGE_PORT)]
        found[name] = {program: [*pool, "--advertise-images", f"{HOST}:{plan.image_ports[name]}"]}
    return found
