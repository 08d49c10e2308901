"""Forwards connections from outside a host's network namespace to the services inside it.

A socket belongs to the namespace in which it was created. The lab creates the listening sockets outside, and this
process inherits them but connects from inside, so the two networks need no link. This process also keeps the namespace
alive: the kernel removes it once this and all other processes in it have exited.

If the host also has a PID namespace, this is its first process: it sets the host name and reaps orphans.

Usage: ``forwarder.py HOST ADDRESS FD:PORT …``. It uses only the standard library, and prints ``ready`` and its PID.
Services may listen on all addresses, on loopback, or on the host's own ``ADDRESS``. An argument ``PORT=ADDRESS:PORT``
adds a mirror: a loopback port inside the host that leads to a service of any host.
"""

import asyncio
import contextlib
import os
import signal
import socket
import sys
from functools import partial

_CHUNK_BYTES = 65_536
_LOOPBACK = "127.0.0.1"
_IP_FREEBIND = 15
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.transport.set_write_buffer_limits(0)  # The final abort would discard anything that is still buffered.
    while data := await reader.read(_CHUNK_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


async def _connect(addresses: list[str], port: int) -> Streams:
    for address in addresses[:-1]:
        with contextlib.suppress(ConnectionRefusedError):
            return await asyncio.open_connection(address, port)
    return await asyncio.open_connection(addresses[-1], port)


async def _carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, addresses: list[str], port: int) -> None:
    """Forward one connection until both sides have closed or one fails."""
    other: asyncio.StreamWriter | None = None
    try:
        inner, other = await _connect(addresses, port)
        await asyncio.gather(_pump(reader, other), _pump(inner, writer))
    except OSError:
        pass
    finally:
        for each in (writer, other):
            if each is not None:
                each.transport.abort()


def _reap() -> None:
    """Reap exited children. Orphaned processes become children of the first process."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG) != (0, 0):
            pass


async def _serve(host: str, address: str, arguments: list[str]) -> None:
    if os.getpid() == 1:
        socket.sethostname(host)
        asyncio.get_running_loop().add_signal_handler(signal.SIGCHLD, _reap)
    mirrors = dict(argument.split("=") for argument in arguments if "=" in argument)
    for fd, port in (argument.split(":") for argument in arguments if "=" not in argument):
        addresses = [address] if port in mirrors else [_LOOPBACK, address]
        listener = socket.socket(fileno=int(fd))
        await asyncio.start_server(partial(_carry, addresses=addresses, port=int(port)), sock=listener)
    for mirror_port, target in mirrors.items():
        target_address, port = target.split(":")
        listener = socket.socket()
        listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)  # The loopback interface is not up yet.
        listener.bind((_LOOPBACK, int(mirror_port)))
        await asyncio.start_server(partial(_carry, addresses=[target_address], port=int(port)), sock=listener)
    print(f"ready {os.getpid()}", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[1], sys.argv[2], sys.argv[3:]))
