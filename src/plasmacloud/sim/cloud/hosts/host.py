"""Runs the real keeper and agent, with its controller, on a simulated machine. `install` lists what is replaced."""

import asyncio
import contextlib
import os
import secrets
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from plasmacloud.client import Client
from plasmacloud.sim.cloud.hosts.child_process import ChildProcess, open_pidfd
from plasmacloud.sim.cloud.hosts.guests import Guests
from plasmacloud.sim.cloud.hosts.links import Interfaces
from plasmacloud.sim.cloud.hosts.qemu import VERSION, Qemu
from plasmacloud.sim.kernel import Kernel, Machine, Process, current_process
from plasmacloud.sim.kernel.descriptors import lookup
from plasmacloud.sim.kernel.sockets import Socket
from plasmacloud.vmc import qemu_programs
from plasmacloud.vmc.host.agent import agent, guest_loop, migration_source, registration
from plasmacloud.vmc.host.checks import host_checks, redundant_links, setup
from plasmacloud.vmc.host.config import AgentConfig, HostConfig, StoreConfig
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.keeper import agent_process, guest_process, keeper
from plasmacloud.vmc.host.keeper.grant_holder import GrantHolder
from plasmacloud.vmc.host.keeper.handover import HandoverState
from plasmacloud.vmc.host.keeper.lease_guard import GuardTimes, LeaseGuard
from plasmacloud.vmc.host.keeper.lease_holder import LeaseHolder
from plasmacloud.vmc.host.keeper.line_socket import LineSocket
from plasmacloud.vmc.host.progress import disk_sockets
from plasmacloud.vmc.host.protocol import Start
from plasmacloud.vmc.host.qemu import capabilities
from plasmacloud.vmc.host.qemu.cpu_probe import CpuSupport
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.storage.shared.tls import PoolTls

_QEMU = qemu_programs.Qemu(system=Path("/qemu"), version=VERSION)
_ACCELERATOR = "kvm"
_CONSOLE_PORT = 7000


class Host:
    """A VM host, named after its machine."""

    def __init__(self, machine: Machine, connect: Callable[[], Client], guests: Guests, memory_mib: int) -> None:
        self.machine, self.name, self.connect = machine, machine.name, connect
        self.process: Process | None = None
        """The keeper's process."""
        self.is_disabled = False
        """Whether the machine is shutting down, so that the keeper is not started again."""
        self.interfaces = Interfaces(machine)
        self._guests = guests
        self._keeper: keeper.Keeper | None = None
        self._config = HostConfig(
            name=self.name,
            data_dir="/host",
            store=StoreConfig(endpoints=()),
            console=f"{machine.address}:{_CONSOLE_PORT}",
            cpus=8,
            memory_mib=memory_mib,
            stop_within_s=30.0,
        )
        machine.drive.install("/proc/cpuinfo", b"vendor_id: Simulated\nmodel name: Simulated\n")

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.is_alive

    def processes(self) -> list[Process]:
        """Return the keeper, the agent and the QEMU processes."""
        return [process for process in self.machine.processes if process.name != "pool"]

    def start(self) -> None:
        """Start the keeper, unless it runs or its machine is off."""
        if self.machine.is_on and not self.is_running:
            self.process = self.machine.spawn("keeper", lambda: asyncio.to_thread(self._keep))

    def stop(self) -> None:
        """Send SIGTERM to the keeper."""
        if self._keeper is not None:
            self._keeper._on_signal(signal.SIGTERM, None)

    def _keep(self) -> None:
        config, incarnation, data_dir = self._config, secrets.token_hex(8), DataDir(Path(self._config.data_dir))
        data_dir.clear()
        previous = data_dir.exchange_incarnation(incarnation)
        of_agent = AgentConfig(host=config, incarnation=incarnation, accelerator=_ACCELERATOR, console_fd=-1, log_fd=-1)
        self._keeper = keeper.Keeper(
            initial=HandoverState(
                config=config, incarnation=incarnation, accelerator=_ACCELERATOR, lock=-1, consoles=-1
            ),
            data_dir=data_dir,
            guard=LeaseGuard(GuardTimes.of(config.lease_ttl_s)),
            lease=LeaseHolder(config.name, incarnation, previous, config.store, config.lease_ttl_s),
            grants=GrantHolder(PoolTls(None), data_dir.socket_path),
            agent=cast(Any, ChildProcess("agent", lambda: agent.run_agent(of_agent))),
            logs=cast(Any, SimpleNamespace(pipes={}, discard_overflow=_nothing)),
        )
        with Socket() as consoles:  # The controller probes this port.
            consoles.bind((self.machine.address, _CONSOLE_PORT))
            consoles.listen()
            self._keeper.run()

    def start_qemu(self, order: Start, data_dir: DataDir, monitor_fd: int, *_others: object) -> ChildProcess:
        async def main() -> None:
            await Qemu(self._guests, order.argv, data_dir.path).run(monitor)

        child = ChildProcess(f"{order.vm}.g{order.generation}", main)
        child.start()
        assert child.process is not None
        monitor = lookup(monitor_fd, Socket).pass_to(child.process)
        self.machine.drive.install(f"/proc/{child.pid}/cmdline", "\0".join(order.argv).encode())
        return child

    def shut_down_sockets(self, pid: int, address: str) -> None:
        for qemu in self._guests.processes:
            if (qemu.process.machine, qemu.process.pid) == (self.machine, pid):
                qemu.migration.shut_down_sockets(address)


def _nothing(*_arguments: object, **_options: object) -> None:
    """Stand in for a function whose effect is outside the simulation."""


async def _idle(*_arguments: object) -> None:
    await asyncio.Event().wait()


def _returning(value: object) -> Callable[..., object]:
    return lambda *_arguments, **_options: value


def install(kernel: Kernel, hosts: Sequence[Host]) -> None:
    """Replace the parts of a host that need real programs, signals, netlink or hardware."""

    def here() -> Host:
        return next(host for host in hosts if host.machine is current_process().machine)

    ethernet, read_links = [host.interfaces for host in hosts], redundant_links.LinkWatch._read
    substitutes: dict[object, dict[str, object]] = {
        StoreConfig: {"connect": lambda _: here().connect()},
        guest_process: {"_start_qemu": lambda *arguments: here().start_qemu(*arguments)},
        os: {"pidfd_open": open_pidfd},
        Socket: {"dup": _nothing},  # Only the console server needs it.
        keeper.Keeper: {"_signals": _returning(contextlib.nullcontext())},
        keeper: {"rank_as_guest": _nothing},
        agent_process: {"rank_as_agent": _nothing},
        agent: {
            "find_qemu": _returning(_QEMU),
            "supervise_pools": _idle,
            "exchange_beacons": lambda *arguments: here().interfaces.exchange_beacons(ethernet, *arguments),
            **dict.fromkeys(("ConsoleServer", "UsageSampler", "Networks"), _returning(SimpleNamespace(run=_idle))),
        },
        capabilities: {"supported_hardware": _returning(NEWEST), "probe_cpu": _returning(CpuSupport())},
        capabilities.InstalledQemu: {"run": _idle},
        registration: {
            "has_ovn": _returning(False),
            **dict.fromkeys(("usable_bridges", "plain_bridges", "host_features"), _returning(())),
        },
        guest_loop: {
            "GuestSandbox": _returning(SimpleNamespace(own_users=False, guest=lambda _, argv, *__: argv)),
            "GuestGroups": _returning(SimpleNamespace(may_be_limited=_nothing, follow=_nothing, run=_idle)),
        },
        migration_source: {"shut_down_sockets": lambda *arguments: here().shut_down_sockets(*arguments)},
        host_checks: {"QemuCheck": _returning(list), "UplinkCheck": _returning(list), "check_kvm": list},
        setup: {"read_links": list},
        redundant_links: {
            "read_addresses": lambda: here().interfaces.addresses(),
            "read_links": lambda: here().interfaces.links(),
        },
        redundant_links.LinkWatch: {"_read": lambda watch, _: read_links(watch, list(here().interfaces.addresses()))},
        disk_sockets: {"_connections_to": _returning(())},
    }
    for owner, attributes in substitutes.items():
        for name, substitute in attributes.items():
            kernel.patch(owner, name, substitute)
    kernel.hash_in_order(LineSocket)
