"""Forwards TCP connections from WebSockets to guests on VM networks, through one `network.gateway` per network.

A gateway starts on demand and exits when this host has no guest left on its network.
"""

import asyncio
import contextlib
import errno
import functools
import os
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping
from typing import Final

import msgspec
from websockets.asyncio.server import ServerConnection

from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.common.network_model.nics import interface_address
from plasmacloud.vmc.host.agent.plugged_devices import PluggedDevices
from plasmacloud.vmc.host.agent.websocket_relay import relay
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.protocol import GuestView
from plasmacloud.vmc.model.network_names import ip_address, is_switched, network_of
from plasmacloud.vmc.network.control_protocol import NicLink
from plasmacloud.vmc.network.gateway import GatewayConfig

_ALONE: Final = ("unshare", "--user", "--map-root-user", "--net", "--")
_STARTED_WITHIN_S: Final = 10.0
_ANSWER_S: Final = 10.0
_PROBE_S: Final = 3.0
_POLL_S: Final = 0.02
_FAILED: Final = 1011  # of RFC 6455, 7.4.1: an unexpected condition

log = get_logger("agent")


class Gateways:
    """The gateway processes of this host. ``guests`` returns the keeper's guests by VM name."""

    def __init__(
        self, data_dir: DataDir, guests: Callable[[], Mapping[str, GuestView]], plugged: PluggedDevices | None = None
    ) -> None:
        self._plugged = plugged
        self._data_dir = data_dir
        self._guests = guests
        self._running: dict[str, ManagedProcess] = {}  # by network
        self.changed = asyncio.Event()  # set when `links` has changed

    def links(self, networks: Collection[str]) -> tuple[NicLink, ...]:
        """Stop the gateways of networks not in ``networks``, and return the switch links of the remaining ones."""
        for network in self._running.keys() - networks:
            self._running.pop(network).kill()
            for ending in ("nic", "gate"):
                (self._data_dir.path / f"{_path(network)}.{ending}").unlink(missing_ok=True)
        return tuple(NicLink(_path(network), network, gateway=True) for network in self._running)

    def leads_to(self, vm: str) -> bool:
        """Return whether the VM is on this host and attached to a VM network."""
        guest = self._guests().get(vm)
        return guest is not None and is_switched(guest.segment)

    async def show(self, viewer: ServerConnection, vm: str, port: int) -> None:
        """Relay one WebSocket connection to a TCP port of the guest."""
        guest = self._guests().get(vm)
        if guest is None:
            return
        try:
            reader, writer, problem = await self._open(guest, "", port)
        except (OSError, ProcessError) as error:  # TimeoutError is an OSError
            log.warning(
                "cannot reach the VM network's gateway", network=guest.segment, problem=str(error) or "no answer"
            )
            await viewer.close(_FAILED, "the VM's host cannot reach the VM's network")
            return
        if problem:
            writer.close()
            await viewer.close(_FAILED, problem)
            return
        await relay(viewer, reader, writer)

    async def probe(self, guest: GuestView, address: str, port: int) -> bool | None:
        """Return whether the guest accepts a TCP connection, or None if this host is unable to try.

        ``address`` defaults to the one that the guest gets on its VM network.
        """
        if is_switched(guest.segment):
            try:
                _, writer, problem = await self._open(guest, address, port)
            except (OSError, ProcessError):
                return None
            writer.close()
            return not problem
        if not address:
            return None
        try:
            async with asyncio.timeout(_PROBE_S):
                (await asyncio.open_connection(address, port))[1].close()
        except OSError as error:
            return None if error.errno in (errno.ENETUNREACH, errno.ENETDOWN) else False
        return True

    async def _open(
        self, guest: GuestView, address: str, port: int
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, str]:
        """Connect through the gateway. Return the streams, and why the guest has not accepted the connection."""
        mac = self._plugged.of(guest).devices.mac if self._plugged is not None else ""
        async with asyncio.timeout(_STARTED_WITHIN_S + _ANSWER_S):
            reader, writer = await self._reach(guest.segment)
            writer.write(f"{address or ip_address(guest, mac)} {port}\n".encode())
            return reader, writer, (await reader.readline()).decode().strip()

    async def _reach(self, segment: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the network's gateway, starting it if needed. Raises `ProcessError` if it cannot run."""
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
                    raise ProcessError(f"{process.name} exited; see {process.log_path}") from None
            await asyncio.sleep(_POLL_S)

    def _start(self, network: str, guest: str) -> ManagedProcess:
        config = msgspec.json.encode(GatewayConfig(_path(network), os.getpid(), guest)).decode()
        process = ManagedProcess(
            f"the gateway to {network}",
            [*_isolation(), sys.executable, "-m", "plasmacloud", "host", "gateway", config],
            log_path=self._data_dir.path / "gateway.log",
            cwd=self._data_dir.path,
        )
        process.start()
        return process


@functools.cache
def _isolation() -> tuple[str, ...]:
    """Return the command that gives a gateway its own network. Root can do without a user namespace, as in a chroot."""
    if os.geteuid() == 0:
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            if subprocess.run([*_ALONE, "true"], capture_output=True, timeout=_PROBE_S, check=False).returncode:
                return ("unshare", "--net", "--")
    return _ALONE


def _path(network: str) -> str:
    """Return the path of a gateway's sockets without the suffix. It cannot collide with a VM's files."""
    return f"vms/gateway@{network}"
