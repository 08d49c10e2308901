"""Serial consoles of VMs for browsers: what a host's console server says, as events of text, wherever the VM goes."""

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
from plasmacloud.console.server.live import Live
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


class Place(NamedTuple):
    """Where the console of a VM is."""

    host: str
    address: str
    tls: bool = False


class PlainText:
    """Bytes of a terminal as text, without what only a terminal understands. Sequences may come in pieces."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._rest = ""

    def read(self, data: bytes) -> str:
        """What can be shown so far."""
        text = _SEQUENCE.sub("", self._rest + self._decoder.decode(data))
        unfinished = _UNFINISHED.search(text)
        self._rest = unfinished[0] if unfinished is not None else ""
        return _CONTROLS.sub("", text.removesuffix(self._rest) if self._rest else text)


class Consoles:
    """Those that somebody looks at. What is typed goes through the connection that shows it.

    ``tls``: for hosts that speak it.
    """

    def __init__(self, live: Live, tls: ClientTls | None = None) -> None:
        self._live = live
        self._tls = tls
        self._open: dict[str, ClientConnection] = {}
        self._at_screens: dict[tuple[str, str], float] = {}
        self._typing: dict[str, set[str]] = {}  # who has typed into each of them

    async def type(self, vm: str, who: str, data: bytes) -> bool:
        """Whether that is the first that he types there. Raises `Problem` when nobody looks at the console."""
        connection = self._open.get(vm)
        if connection is None:
            raise Problem(CONFLICT, f"the console of {vm} is not open")
        try:
            await connection.send(data)
        except ConnectionClosed:
            raise Problem(CONFLICT, f"the console of {vm} has ended") from None
        typing = self._typing.setdefault(vm, set())
        is_first = who not in typing
        typing.add(who)
        return is_first

    async def follow(self, vm: str, goes_on: Callable[[], bool]) -> AsyncIterator[str | None]:
        """Text as the guest writes it, from host to host. None: the text begins anew, or all is quiet."""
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
        self, connection: ClientConnection, vm: str, place: Place, goes_on: Callable[[], bool]
    ) -> AsyncIterator[str]:
        plain = PlainText()
        while goes_on() and self.find(vm) == place:
            try:
                data = await asyncio.wait_for(connection.recv(decode=False), _QUIET_S)
            except TimeoutError:
                yield ""
                continue
            yield plain.read(data)

    def connect(self, place: Place, vm: str, what: str) -> connect:
        """To the console server of its host."""
        url = f"{'wss' if place.tls else 'ws'}://{place.address}/v1/vms/{vm}/{what}"
        secure = self._tls.context if place.tls and self._tls is not None else None
        return connect(
            url, ssl=secure, compression=None, proxy=None, open_timeout=_CONNECT_S, close_timeout=0.5, max_size=32 << 20
        )

    def begins_at_screen(self, vm: str, who: str) -> bool:
        """Whether he has not used its screen within the last minutes; from now on he has."""
        now_s = time.monotonic()
        self._at_screens = {each: at_s for each, at_s in self._at_screens.items() if now_s - at_s < 300}
        return self._at_screens.setdefault((vm, who), now_s) == now_s

    def find(self, vm: str) -> Place | None:
        """None: it runs nowhere."""
        inventory = self._live.scene.snapshot.inventory
        owner = inventory.vms[vm].owner if vm in inventory.vms else None
        host = inventory.hosts.get(owner.host) if owner is not None and owner.phase in HAS_GUEST else None
        if host is None or host.lease is None or host.record is None or not host.record.console:
            return None
        return Place(host.name, host.record.console, host.record.tls)
