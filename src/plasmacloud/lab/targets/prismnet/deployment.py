"""Starts the store and `plasma network serve` on each host of a `Site`, with an operator's command lines."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.process import free_ports
from plasmacloud.client import Client, ClientError
from plasmacloud.common.network_model.health import judge_networks
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.chainfire.target import PROGRAM, ChainFire
from plasmacloud.lab.targets.prismnet.machines import OUTSIDE, Site
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.deployment import Hosts

SUPERVISOR: Final = "supervisor"
_SETTLE_S: Final = 60.0


class Cloud(Hosts):
    """The PrismNet deployment: three hosts, the outside machine and the ``more`` machines. `start` runs each one."""

    def __init__(self, more: Sequence[str], data: Path, logs: Path) -> None:
        logs.mkdir(exist_ok=True)
        ports = dict(zip(names.HOSTS, free_ports(len(names.HOSTS)), strict=True))
        self.site = Site(
            (*names.HOSTS, OUTSIDE, *more), logs, {host: {port: names.STORE_PORT} for host, port in ports.items()}
        )
        super().__init__(self.site, ChainFire(), ports, data, logs)
        self.site.open()

    def start(self, host: str) -> None:
        if host in names.STORAGES:
            super().start(host)
        else:
            self.start_member(host)
            self.start_supervisor(host)

    def start_supervisor(self, host: str) -> None:
        """Start or restart `plasma network serve` on a host."""
        flags = {
            "name": host,
            "data-dir": self.directory(host),
            "address": self.site.address(host),
            "datapath": "userspace",
            "tunnel-interface": "eth1",
            "tunnel-address": self.site.tunnel_address(host),
            "uplink": "eth2",
        }
        words = (f"--{flag}={value}" for flag, value in flags.items())
        self._run(host, SUPERVISOR, [*PROGRAM, "network", "serve", *words, *self._access(host)])

    def directory(self, host: str) -> Path:
        return self.data / f"{host}-network"

    def processes(self, host: str, piece: str) -> tuple[int, ...]:
        """Return the PIDs of an OVN daemon, or of the supervisor, on a host."""
        return self.running(host, " network serve " if piece == SUPERVISOR else f"--pidfile={piece}.pid")

    def close(self) -> None:
        """Stop everything, and copy OVN's logs to the run's log directory."""
        super().close()
        for file in self.data.glob("*-network/*.log"):
            (self._logs / f"{file.parent.name}-{file.name}").write_bytes(file.read_bytes())


async def settled(client: Client, also: Callable[[NetworkState], object] = lambda _: True) -> NetworkState:
    """Wait until no problem is reported and every host has applied the configuration. Raises `WaitTimeout`."""
    deadline_s, said = time.monotonic() + _SETTLE_S, "the store does not respond"
    while time.monotonic() < deadline_s:
        with contextlib.suppress(ClientError):
            state = await read_state(client)
            behind = [f"{name} is behind" for name, it in state.statuses.items() if it.revision < state.revision]
            said = "; ".join((*judge_networks(state).problems, *behind))
            if state.hosts and not said and also(state):
                return state
        await asyncio.sleep(0.1)
    raise WaitTimeout(f"the networks did not settle within {_SETTLE_S:g} s: {said or 'no host reports a problem'}")
