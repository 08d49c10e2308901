"""TCP connections to this host's guests on networks of VMs: as WebSockets, over a `network.gateway` for each network.

A gateway is started when somebody wants a connection, and ends with the last guest that is on its network here.
"""

import asyncio
import os
import sys
from collections.abc import Callable, Collection, Mapping
from typing import Final

import msgspec
from websockets.asyncio.server import ServerConnection

from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.common.network_model.nics import interface_address
from plasmacloud.vmc.host.agent.websocket_relay import relay
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.protocol import GuestView
from plasmacloud.vmc.network.control_protocol import Cable
from plasmacloud.vmc.network.gateway import GatewayConfig
from plasmacloud.vmc.network.names import ip_address, is_switched, network_of

_ALONE: Final = ("unshare", "--user", "--map-root-user", "--net", "--")
_STARTED_WITHIN_S: Final = 10.0
_ANSWER_S: Final = 10.0
_POLL_S: Final = 0.02
_FAILED: Final = 1011  # of RFC 6455, 7.4.1: an unexpected condition

log = get_logger("agent")


class Gateways:
    """``guests``: what the keeper has, by VM."""

    def __init__(self, data_dir: DataDir, guests: Callable[[], Mapping[str, GuestView]]) -> None:
        self._data_dir = data_dir
        self._guests = guests
        self._running: dict[str, ManagedProcess] = {}  # by network
        self.changed = asyncio.Event()  # there are other `cables`

    def cables(self, networks: Collection[str]) -> tuple[Cable, ...]:
        """To be connected by the switch. Gateways to other networks than these end."""
        for network in self._running.keys() - networks:
            self._running.pop(network).kill()
            for ending in ("nic", "gate"):
                (self._data_dir.path / f"{_path(network)}.{ending}").unlink(missing_ok=True)
        return tuple(Cable(_path(network), network, gateway=True) for network in self._running)

    def leads_to(self, vm: str) -> bool:
        """Whether it is here, and on a network of VMs."""
        guest = self._guests().get(vm)
        return guest is not None and is_switched(guest.segment)

    async def show(self, viewer: ServerConnection, vm: str, port: int) -> None:
        """One connection to a port of the guest."""
        guest = self._guests().get(vm)
        if guest is None:
            return
        try:
            async with asyncio.timeout(_STARTED_WITHIN_S + _ANSWER_S):
                reader, writer = await self._reach(guest.segment)
                writer.write(f"{ip_address(guest)} {port}\n".encode())
                problem = (await reader.readline()).decode().strip()
        except (OSError, ProcessError) as error:  # TimeoutError is an OSError
            log.warning("no way into a network of VMs", network=guest.segment, problem=str(error) or "no answer")
            await viewer.close(_FAILED, "its host has no way into the network")
            return
        if problem:
            writer.close()
            await viewer.close(_FAILED, problem)
            return
        await relay(viewer, reader, writer)

    async def _reach(self, segment: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """The gateway. Raises `ProcessError` when it cannot run here."""
        network = network_of(segment)
        process = self._running.get(network)
        if process is None or not process.running:
            process = self._running[network] = self._start(network, interface_address(segment))
            self.changed.set()
        while True:
            try:
                return await asyncio.open_unix_connection(self._data_dir.socket_path(f"{_path(network)}.gate"))
            except OSError:
                if not process.running:
                    raise ProcessError(f"{process.name} has ended: see {process.log_path}") from None
            await asyncio.sleep(_POLL_S)

    def _start(self, network: str, guest: str) -> ManagedProcess:
        config = msgspec.json.encode(GatewayConfig(_path(network), os.getpid(), guest)).decode()
        process = ManagedProcess(
            f"the gateway to {network}",
            [*_ALONE, sys.executable, "-m", "plasmacloud", "host", "gateway", config],
            log_path=self._data_dir.path / "gateway.log",
            cwd=self._data_dir.path,
        )
        process.start()
        return process


def _path(network: str) -> str:
    """Of its sockets, without their endings. No VM's file has such a name."""
    return f"vms/gateway@{network}"
