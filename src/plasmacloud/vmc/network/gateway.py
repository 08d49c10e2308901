"""`plasma host gateway`: forwards TCP connections from a host into a VM network. The agent starts it.

The process has its own network namespace with a NIC on the network, so it needs no privileges and can use the kernel's
TCP stack. Its address (`dhcp.server_of`) is the same on every host, and the switch connects it only to local guests.

A client sends one line such as ``10.11.75.170 22`` on a Unix socket. The reply is a line with an error, or an empty
line followed by the connection's bytes.
"""

import asyncio
import contextlib
import fcntl
import os
import socket
import struct
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.vmc.network.bridges import open_tap, set_up
from plasmacloud.vmc.network.dhcp import SERVER_MAC, server_of
from plasmacloud.vmc.network.veth import open_veth
from plasmacloud.vmc.network.wire import MAX_FRAME

_NIC_NAME: Final = "vms"
_SIOCSIFADDR, _SIOCSIFNETMASK, _SIOCSIFHWADDR = 0x8916, 0x891C, 0x8924
_ETHERNET: Final = 1
_ADDRESS = struct.Struct("16sHH4s16x")  # struct ifreq with an IPv4 address
_HARDWARE = struct.Struct("16sH6s16x")
_FRAMES_AT_ONCE: Final = 64
_CONNECT_S: Final = 5.0
_READ_BYTES: Final = 1 << 16


class GatewayConfig(msgspec.Struct, frozen=True):
    """A gateway's startup configuration.

    ``path`` is the path of its sockets without the suffix. It exits when the process ``agent`` does. ``guest`` is the
    `NicLink.address` of any guest on the network.
    """

    path: str
    agent: int
    guest: str = ""


def run_gateway(encoded: str) -> None:
    """Run a gateway from a JSON `GatewayConfig`. Must start in the data directory and its own network namespace."""
    config = msgspec.json.decode(encoded, type=GatewayConfig)
    with contextlib.suppress(ProcessLookupError):
        agent = os.pidfd_open(config.agent)
        for ending in ("nic", "gate"):
            Path(f"{config.path}.{ending}").unlink(missing_ok=True)
        asyncio.run(_serve(config.path, agent, _create_nic(config.guest)))


def _create_nic(guest: str) -> int:
    own = server_of(guest)
    try:
        tap = open_tap(_NIC_NAME)
    except OSError:  # Containers and minimal systems often do not offer /dev/net/tun.
        tap = open_veth(_NIC_NAME)
    name = _NIC_NAME.encode()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        fcntl.ioctl(control, _SIOCSIFHWADDR, _HARDWARE.pack(name, _ETHERNET, SERVER_MAC))
        fcntl.ioctl(control, _SIOCSIFADDR, _ADDRESS.pack(name, socket.AF_INET, 0, own.packed))
        fcntl.ioctl(control, _SIOCSIFNETMASK, _ADDRESS.pack(name, socket.AF_INET, 0, own.netmask.packed))
        set_up(control, _NIC_NAME)
        set_up(control, "lo")  # The kernel reports an address that no guest has by an ICMP message to itself.
    os.set_blocking(tap, False)
    return tap


async def _serve(path: str, agent: int, tap: int) -> None:
    over = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(agent, over.set)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as link:
        link.setblocking(False)
        link.bind(f"{path}.nic")

        def from_network() -> None:
            with contextlib.suppress(OSError):
                for _ in range(_FRAMES_AT_ONCE):
                    os.write(tap, link.recv(MAX_FRAME))

        def to_network() -> None:
            """Forward frames to the switch. Those that it cannot take are dropped, and TCP retransmits them."""
            with contextlib.suppress(BlockingIOError):
                for _ in range(_FRAMES_AT_ONCE):
                    frame = os.read(tap, MAX_FRAME)
                    with contextlib.suppress(OSError):
                        link.sendto(frame, f"{path}.port")

        loop.add_reader(link, from_network)
        loop.add_reader(tap, to_network)
        with contextlib.closing(await asyncio.start_unix_server(_connect, f"{path}.gate")):  # waits for no connection
            await over.wait()


async def _connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve one forwarded connection until it closes."""
    try:
        address, port = (await reader.readline()).decode().split()
        async with asyncio.timeout(_CONNECT_S):
            from_guest, to_guest = await asyncio.open_connection(address, int(port))
    except (OSError, ValueError) as error:  # TimeoutError is an OSError
        writer.write(
            f"{os.strerror(error.errno) if isinstance(error, OSError) and error.errno else 'no answer'}\n".encode()
        )
        writer.close()
        return
    writer.write(b"\n")
    await asyncio.gather(_copy(reader, to_guest), _copy(from_guest, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy a stream in one direction, including its EOF."""
    with contextlib.suppress(OSError):
        while data := await reader.read(_READ_BYTES):
            writer.write(data)
            await writer.drain()
        writer.write_eof()
