"""Screens of VMs for browsers: pictures out, keys and clicks in. Nothing is kept, so it follows a VM that moves."""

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
    """``keys``: keysyms of X11 that are pressed in this order and let go in the other. ``buttons``: of a click."""

    keys: list[Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)]] = []
    buttons: Annotated[int, msgspec.Meta(ge=0, le=0xFF)] = 0
    x: _Pixel = 0
    y: _Pixel = 0


async def take_picture(consoles: Consoles, vm: str) -> bytes:
    """A PNG. Raises `Problem`."""
    async with _reached(consoles, vm, "screenshot") as host:
        return await host.recv(decode=False)


async def send_strokes(consoles: Consoles, vm: str, strokes: Sequence[Stroke]) -> None:
    """As a viewer does that shares the screen (RFC 6143). Raises `Problem`."""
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
        await host.send(b"\x01\x01")  # no security beside the host's own; shared
        await hear(int.from_bytes((await hear(4 + 24))[-4:]))
        raw_only, one_pixel = struct.pack("!BxHi", 2, 1, 0), struct.pack("!BB4H", 3, 0, 0, 0, 1, 1)
        await host.send(raw_only + b"".join(map(_events, strokes)) + one_pixel)
        await hear(1)  # so all before it has been taken


def _events(stroke: Stroke) -> bytes:
    keys = [(1, key) for key in stroke.keys] + [(0, key) for key in reversed(stroke.keys)]
    clicks = [struct.pack("!BBHH", 5, held, stroke.x, stroke.y) for held in (0, stroke.buttons, 0) if stroke.buttons]
    return b"".join([struct.pack("!BBxxI", 4, down, key) for down, key in keys] + clicks)


@contextlib.asynccontextmanager
async def _reached(consoles: Consoles, vm: str, what: str) -> AsyncIterator[ClientConnection]:
    if (place := consoles.find(vm)) is None:
        raise Problem(CONFLICT, f"{vm} runs nowhere now")
    try:
        async with asyncio.timeout(_WITHIN_S), consoles.connect(place, vm, what) as host:
            yield host
    except (OSError, WebSocketException) as error:
        raise Problem(
            CONFLICT, f"{place.host} has no screen of {vm}", hint="it gets one with its next start"
        ) from error
