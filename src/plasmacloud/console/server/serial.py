"""Serial consoles for browsers: relay a host's console server as text events, following the VM between hosts."""

import asyncio
import codecs
import contextlib
import re
import time
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake

from plasmacloud.base.tls import ClientTls
from plasmacloud.common.http_api.problems import CONFLICT, Problem
from plasmacloud.console.server.live import LivePages
from plasmacloud.vmc.model.records import HAS_GUEST

MAX_TYPED_BYTES: Final = 4096
_LAST_BYTES: Final = 16_384
_CONNECT_S: Final = 3.0
_AGAIN_S: Final = 0.5
_QUIET_S: Final = 10.0
_SEQUENCE: Final = re.compile(
    r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[PX^_][^\x1b]*\x1b\\|[ -/]*[0-Z\\^-~])"
)
_UNFINISHED: Final = re.compile(r"\x1b[^\x1b]{0,256}\Z")
_CONTROLS: Final = re.compile(r"[\x00-\x07\x0b\x0c\x0e-\x1f\x7f-\x9f]")


class ConsoleLocation(NamedTuple):
    """The console server of a VM's host."""

    host: str
    address: str
    tls: bool = False


class PlainText:
    """Decodes terminal output to plain text, dropping escape sequences even if they are split across chunks."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._rest = ""

    def read(self, data: bytes) -> str:
        """Consume a chunk, and return the text that is complete so far."""
        text = _SEQUENCE.sub("", self._rest + self._decoder.decode(data))
        unfinished = _UNFINISHED.search(text)
        self._rest = unfinished[0] if unfinished is not None else ""
        return _CONTROLS.sub("", text.removesuffix(self._rest) if self._rest else text)


class Consoles:
    """The open serial consoles. Input is sent over the connection that streams the output.

    ``tls`` is used for hosts that require TLS.
    """

    def __init__(self, live: LivePages, tls: ClientTls | None = None) -> None:
        self._live = live
        self._tls = tls
        self._open: dict[str, ClientConnection] = {}
        self._at_screens: dict[tuple[str, str], float] = {}
        self._typing: dict[str, set[str]] = {}  # users who have typed, by VM

    async def type(self, vm: str, who: str, data: bytes) -> bool:
        """Send input, and return whether it is this user's first. Raises `Problem` if the console is not open."""
        connection = self._open.get(vm)
        if connection is None:
            raise Problem(CONFLICT, f"the console of {vm} is not open")
        try:
            await connection.send(data)
        except ConnectionClosed:
            raise Problem(CONFLICT, f"the console of {vm} was closed") from None
        typing = self._typing.setdefault(vm, set())
        is_first = who not in typing
        typing.add(who)
        return is_first

    async def follow(self, vm: str, goes_on: Callable[[], bool]) -> AsyncIterator[str | None]:
        """Yield the guest's output, across hosts. None marks a new connection; "" is a keep-alive."""
        while goes_on():
            place = self.find(vm)
            if place is None:
                await asyncio.sleep(_AGAIN_S)
                continue
            with contextlib.suppress(OSError, TimeoutError, InvalidHandshake, ConnectionClosed):
                async with self.connect(place, vm, f"console?last={_LAST_BYTES}") as there:
                    self._open[vm] = there
                    try:
                        yield None
                        async for text in self._texts(there, vm, place, goes_on):
                            yield text
                    finally:
                        if self._open.get(vm) is there:
                            del self._open[vm]
                            self._typing.pop(vm, None)
            await asyncio.sleep(_AGAIN_S)

    async def _texts(
        self, connection: ClientConnection, vm: str, place: ConsoleLocation, goes_on: Callable[[], bool]
    ) -> AsyncIterator[str]:
        plain = PlainText()
        while goes_on() and self.find(vm) == place:
            try:
                data = await asyncio.wait_for(connection.recv(decode=False), _QUIET_S)
            except TimeoutError:
                yield ""
                continue
            yield plain.read(data)

    def connect(self, place: ConsoleLocation, vm: str, what: str) -> connect:
        """Connect to an endpoint of a VM on its host's console server."""
        url = f"{'wss' if place.tls else 'ws'}://{place.address}/v1/vms/{vm}/{what}"
        secure = self._tls.context if place.tls and self._tls is not None else None
        return connect(
            url, ssl=secure, compression=None, proxy=None, open_timeout=_CONNECT_S, close_timeout=0.5, max_size=32 << 20
        )

    def begins_at_screen(self, vm: str, who: str) -> bool:
        """Record a user's use of a screen, and return whether it starts a new five-minute session."""
        now_s = time.monotonic()
        self._at_screens = {each: at_s for each, at_s in self._at_screens.items() if now_s - at_s < 300}
        return self._at_screens.setdefault((vm, who), now_s) == now_s

    def find(self, vm: str) -> ConsoleLocation | None:
        """Return the console server of a VM's host, or None if the VM is not running on a live host."""
        inventory = self._live.scene.snapshot.inventory
        owner = inventory.vms[vm].owner if vm in inventory.vms else None
        host = inventory.hosts.get(owner.host) if owner is not None and owner.phase in HAS_GUEST else None
        if host is None or host.lease is None or host.record is None or not host.record.console:
            return None
        return ConsoleLocation(host.name, host.record.console, host.record.tls)
