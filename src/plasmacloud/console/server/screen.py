"""VM screens for browsers: screenshots out, keys and clicks in. It is stateless, so it follows a VM that moves."""

import asyncio
import contextlib
import struct
from collections.abc import AsyncIterator, Sequence
from typing import Annotated, Final

import msgspec
from websockets.asyncio.client import ClientConnection
from websockets.exceptions import WebSocketException

from plasmacloud.common.http_api.problems import CONFLICT, Problem
from plasmacloud.console.server.serial import Consoles

_WITHIN_S: Final = 10.0
_Pixel = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]


class Stroke(msgspec.Struct, frozen=True):
    """A key combination or click. ``keys`` are X11 keysyms, pressed in order and released in reverse."""

    keys: list[Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)]] = []
    buttons: Annotated[int, msgspec.Meta(ge=0, le=0xFF)] = 0
    x: _Pixel = 0
    y: _Pixel = 0


async def take_screenshot(consoles: Consoles, vm: str) -> bytes:
    """Return a PNG screenshot of a VM. Raises `Problem`."""
    async with _reached(consoles, vm, "screenshot") as host:
        return await host.recv(decode=False)


async def send_strokes(consoles: Consoles, vm: str, strokes: Sequence[Stroke]) -> None:
    """Send input to a VM as a shared VNC client (RFC 6143). Raises `Problem`."""
    async with _reached(consoles, vm, "screen") as host:
        heard = bytearray()

        async def hear(length: int) -> bytes:
            while len(heard) < length:
                heard.extend(await host.recv(decode=False))
            wanted, heard[:] = bytes(heard[:length]), heard[length:]
            return wanted

        await hear(12)
        await host.send(b"RFB 003.008\n")
        await hear((await hear(1))[0])
        await host.send(b"\x01\x01")  # security type None (the host authenticates); shared session
        await hear(int.from_bytes((await hear(4 + 24))[-4:]))
        raw_only, one_pixel = struct.pack("!BxHi", 2, 1, 0), struct.pack("!BB4H", 3, 0, 0, 0, 1, 1)
        await host.send(raw_only + b"".join(map(_events, strokes)) + one_pixel)
        await hear(1)  # the reply proves that all earlier input was processed


def _events(stroke: Stroke) -> bytes:
    keys = [(1, key) for key in stroke.keys] + [(0, key) for key in reversed(stroke.keys)]
    clicks = [struct.pack("!BBHH", 5, held, stroke.x, stroke.y) for held in (0, stroke.buttons, 0) if stroke.buttons]
    return b"".join([struct.pack("!BBxxI", 4, down, key) for down, key in keys] + clicks)


@contextlib.asynccontextmanager
async def _reached(consoles: Consoles, vm: str, what: str) -> AsyncIterator[ClientConnection]:
    if (place := consoles.find(vm)) is None:
        raise Problem(CONFLICT, f"{vm} is not running on any host")
    try:
        async with asyncio.timeout(_WITHIN_S), consoles.connect(place, vm, what) as host:
            yield host
    except (OSError, WebSocketException) as error:
        raise Problem(
            CONFLICT, f"{place.host} has no screen for {vm}", hint="a newly enabled screen needs a restart of the VM"
        ) from error
