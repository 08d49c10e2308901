"""Graphical consoles of this host's VMs: VNC over WebSocket, and screenshots.

QEMU serves VNC (RFC 6143) on a Unix socket that only this user can open. Bytes are relayed unchanged, for any number of
viewers.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Mapping
from typing import Final

from websockets.asyncio.server import ServerConnection
from websockets.exceptions import ConnectionClosed

from plasmacloud.vmc.host.agent.websocket_relay import relay
from plasmacloud.vmc.host.data_dir import DataDir, run_stem
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.qemu.monitor import MonitorError, connect

_FAILED: Final = 1011  # of RFC 6455, 7.4.1: an unexpected condition
_REASON_BYTES: Final = 120


class Screens:
    """Serves VNC sessions and screenshots. ``guests`` returns the keeper's guests by VM name."""

    def __init__(self, data_dir: DataDir, guests: Callable[[], Mapping[str, GuestView]]) -> None:
        self._data_dir = data_dir
        self._guests = guests

    def has(self, vm: str) -> bool:
        """Return whether the VM runs on this host with a VNC server."""
        run = self._run(vm)
        return bool(run) and (self._data_dir.vms / f"{run}.vnc").exists()

    def _run(self, vm: str) -> str:
        guest = self._guests().get(vm)
        if guest is None or guest.state is GuestState.ENDED:
            return ""
        return run_stem(guest.vm, guest.uuid, guest.generation)

    async def show(self, viewer: ServerConnection, vm: str) -> None:
        """Relay a VNC session until the viewer disconnects or the guest exits."""
        try:
            reader, writer = await asyncio.open_unix_connection(self._data_dir.socket_path(f"vms/{self._run(vm)}.vnc"))
        except OSError as error:
            await viewer.close(_FAILED, f"cannot connect to the VM's VNC server: {error.strerror}")
            return

        await relay(viewer, reader, writer)

    async def send_picture(self, viewer: ServerConnection, vm: str) -> None:
        """Send a PNG screenshot as one message."""
        run = self._run(vm)
        name = f"vms/{run}.{secrets.token_hex(4)}.png"  # QEMU runs in the data directory
        file = self._data_dir.path / name
        try:
            async with connect(self._data_dir.socket_path(f"vms/{run}.ctl")) as monitor:
                await monitor.execute("screendump", {"filename": name, "format": "png"})
            with contextlib.suppress(ConnectionClosed):
                await viewer.send(await asyncio.to_thread(file.read_bytes))
        except (MonitorError, OSError) as error:
            await viewer.close(_FAILED, str(error).encode()[:_REASON_BYTES].decode(errors="ignore"))
        finally:
            await asyncio.to_thread(file.unlink, missing_ok=True)
