"""The cloud of the PrismNet suites: three hosts on a `Site` that run `plasma server` with the network role."""

import contextlib
import shutil
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.process import free_ports
from plasmacloud.base.process_info import command_line, pid_namespace, processes_of
from plasmacloud.base.process_tree import send
from plasmacloud.base.tls import ClientTls
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError
from plasmacloud.common.network_model.health import judge_networks
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.prismnet.machines import OUTSIDE, Site
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.role_exits import RoleExits
from plasmacloud.sandbox.cloud.installation import install
from plasmacloud.sandbox.cloud.local_cloud import LocalCloud
from plasmacloud.sandbox.cloud.plan import LONG_TIMERS, STORE_PORT, CloudPlan, MachinePlan, roles

SUPERVISOR: Final = "supervisor"
"""The piece that stands for `plasma network serve`, which supervises OVN's daemons."""
_SETTLE_S: Final = 120.0
_POLL_S: Final = 0.1


class NetworkCloud(LocalCloud):
    """Three hosts, the outside machine and the ``more`` machines. No server runs until `start`.

    If `names.STORAGE` is among them, it serves disks and the hosts run VMs.
    """

    def __init__(
        self,
        more: Sequence[str],
        data: Path,
        logs: Path,
        *,
        tls: bool = True,
        closed: bool = True,
        untimed: bool = False,
    ) -> None:
        logs.mkdir(exist_ok=True)
        self.data = data.absolute()
        self.ports = dict(zip(names.HOSTS, free_ports(len(names.HOSTS)), strict=True))
        """The loopback port that forwards to each host's store member."""
        services = {host: {port: STORE_PORT} for host, port in self.ports.items()}
        self.site = Site((*names.HOSTS, OUTSIDE, *more), logs, services)
        has_vms = names.STORAGE in more
        # The other suites hold each fault just long enough for the usual timers to expire.
        self._timers = LONG_TIMERS if untimed and has_vms else {}
        machines = [self.host_plan(host, "store", *["host"] * has_vms) for host in names.HOSTS]
        if has_vms:
            storage = names.STORAGE
            machines.append(MachinePlan(storage, self.site.address(storage), self.data / storage, roles("pool")))
        super().__init__(CloudPlan(tuple(machines), tls=tls, closed=closed), logs, self.site)
        install(self.plan, bootstrap=True)
        self.tls = ClientTls(self.plan.founder.tls) if tls else None
        self.exits = RoleExits(self)
        self.site.open()

    @property
    def endpoints(self) -> list[str]:
        """The store's client addresses, as reached from the lab."""
        return [f"127.0.0.1:{port}" for port in self.ports.values()]

    def host_plan(self, host: str, *other_roles: str) -> MachinePlan:
        """Describe a machine of the site that has the network role."""
        network = {
            "datapath": "userspace",
            "tunnel-interface": "eth1",
            "tunnel-address": self.site.tunnel_address(host),
            "uplink": ["eth2"],
        }
        tables = roles(*other_roles, network=network)
        return MachinePlan(host, self.site.address(host), self.data / host, tables, environment=self._timers)

    def keep_down(self, host: str, role: str) -> None:
        """Announce that a role is about to exit. No role of the host restarts until `Server.allow_restarts`."""
        self.servers[host].prevent_restarts()
        self.exits.expect(host, role)

    async def stop_role(self, host: str, role: str, signum: signal.Signals = signal.SIGKILL) -> str:
        """Signal a role, `keep_down`, and return how its supervisor saw it exit. Raises `CloudError`."""
        server = self.servers[host]
        await self._wait([server], lambda: [] if server.role_pid(role) else [f"{role} on {host} is not running"])
        self.keep_down(host, role)
        send(signum, list(filter(None, [server.role_pid(role)])))
        await self._wait([server], lambda: [f"{role} on {host} has not exited"] if server.roles()[role].pid else [])
        return server.roles()[role].problem

    def directory(self, host: str) -> Path:
        """Return the directory with a host's OVN databases, sockets and logs."""
        return self.data / host / "network"

    def processes(self, host: str, piece: str) -> tuple[int, ...]:
        """Return the PIDs of an OVN daemon, or of `SUPERVISOR`, on a host."""
        if piece == SUPERVISOR:
            return tuple(filter(None, [self.servers[host].role_pid("network")]))
        return self.running(host, f"--pidfile={piece}.pid")

    def running(self, host: str, text: str) -> tuple[int, ...]:
        """Return the PIDs of the processes on a machine whose command line contains ``text``."""
        pids = processes_of(pid_namespace(self.site.pid(host)))
        return tuple(pid for pid in pids if text in " ".join(command_line(pid)))

    def close(self) -> None:
        """Stop everything, and copy the logs of the roles and of OVN to the run's log directory."""
        self.site.close()
        super().close()
        self.copy_role_logs(self._logs)
        for host in self.servers:
            for log in self.directory(host).glob("*.log"):
                shutil.copyfile(log, self._logs / f"{host}-network-{log.name}")


async def settled(
    client: Client, also: Callable[[NetworkState], object] = lambda _: True, *, uplinks: bool = False
) -> NetworkState:
    """Wait until no problem is reported and every host has applied the configuration. Raises `WaitTimeout`.

    With ``uplinks``, every host's uplink must work too, so that no gateway is about to return.
    """
    problems = "the store does not respond"
    async for _ in Polling(_SETTLE_S, _POLL_S):
        with contextlib.suppress(ClientError):
            state = await read_state(client)
            behind = [f"{name} is behind" for name, it in state.statuses.items() if it.revision < state.revision]
            failed = [f"the uplink of {name} has failed" for name, it in state.hosts.items() if it.failed_uplinks]
            problems = "; ".join((*judge_networks(state).problems, *behind, *(failed if uplinks else ())))
            if state.hosts and not problems and also(state):
                return state
    raise WaitTimeout(f"the networks did not settle within {_SETTLE_S:g} s: {problems or 'no host reports a problem'}")
