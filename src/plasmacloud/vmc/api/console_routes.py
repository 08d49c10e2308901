"""WebSocket routes to a VM's serial console, screen and TCP ports, for the CLI and for browsers.

Each connection is relayed to the console server of the host that runs the VM at that moment. It is closed with
`MOVED` when the VM leaves that host, and the client then connects again. Every viewer has a connection of its own.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, Final
from urllib.parse import quote, urlencode

import msgspec
from litestar import Request, get
from litestar.params import PathParameter, QueryParameter
from litestar.types import ASGIApp, Scope
from websockets.exceptions import ConnectionClosed

from plasmacloud.base.problems import CONFLICT, NOT_FOUND, Problem
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.client import Client, ClientError
from plasmacloud.common.http_api.guard import needs, still_admitted
from plasmacloud.common.http_api.websocket import Upgrade, WebSocket, require_handshake
from plasmacloud.vmc.api.auth import SECRET
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation, locate_vm
from plasmacloud.vmc.service.host_connection import connect_to_host

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

MOVED: Final = 4000
"""The close code after which a client should reconnect: the VM has left the host, or the host does not answer."""
REVOKED: Final = 4403
"""The close code for a caller whose token or role is no longer valid."""
POSITION_HEADER: Final = "console-position"
HOST_HEADER: Final = "console-host"
_CHECK_EVERY_S: Final = 1.0

_Request = Request[Any, Any, Any]
_Count = Annotated[int, QueryParameter(ge=0)]


@get("/v1/vms/{name:str}/console", opt=needs("vm.console") | SECRET, include_in_schema=False)
async def open_console(
    request: _Request,
    client: Client,
    pools: PoolAccess,
    name: str,
    last: _Count = 0,
    run: _Count = 0,
    once: _Count = 0,
    position: Annotated[int | None, QueryParameter(name="from", ge=0)] = None,
    host: str = "",
    greeting: bool = False,
) -> ASGIApp:
    """Relay the serial console. The query is that of the host's console server.

    An offset is valid on one host only, so ``from`` is replaced by ``run`` if the VM is no longer on ``host``. Browsers
    cannot read response headers; with ``greeting``, the first message is a JSON text with the host and the offset.
    """
    place = await _locate(request.scope, client, name, last=bool(once))
    if position is not None and host not in ("", place.host):
        start = {"run": 1}
    else:
        start = {"from": position} if position is not None else {"last": last, "run": run}
    relay = await _connect(request.scope, client, pools, name, place, f"console?{urlencode(start | {'once': once})}")
    assert relay.there.response is not None
    begins_at = relay.there.response.headers[POSITION_HEADER]
    if greeting:
        relay.greeting = msgspec.json.encode({"host": place.host, "position": int(begins_at)}).decode()
    relay.follows = not once
    return relay.accept({POSITION_HEADER: begins_at})


@get("/v1/vms/{name:str}/screen", opt=needs("vm.console") | SECRET, include_in_schema=False)
async def open_screen(request: _Request, client: Client, pools: PoolAccess, name: str) -> ASGIApp:
    """Relay a VNC session (RFC 6143)."""
    place = await _locate(request.scope, client, name)
    return (await _connect(request.scope, client, pools, name, place, "screen")).accept({})


@get("/v1/vms/{name:str}/screenshot", opt=needs("vm.console") | SECRET, include_in_schema=False)
async def open_screenshot(request: _Request, client: Client, pools: PoolAccess, name: str) -> ASGIApp:
    """Send a PNG screenshot as one message."""
    place = await _locate(request.scope, client, name)
    return (await _connect(request.scope, client, pools, name, place, "screenshot")).accept({})


@get("/v1/vms/{name:str}/ports/{port:int}", opt=needs("vm.forward") | SECRET, include_in_schema=False)
async def open_port(
    request: _Request, client: Client, pools: PoolAccess, name: str, port: Annotated[int, PathParameter(ge=1, le=65535)]
) -> ASGIApp:
    """Relay a TCP connection to a port of the guest."""
    place = await _locate(request.scope, client, name)
    return (await _connect(request.scope, client, pools, name, place, f"ports/{port}")).accept({})


async def _locate(scope: Scope, client: Client, vm: str, *, last: bool = False) -> VmLocation:
    require_handshake(scope)
    try:
        place = await locate_vm(client, vm, last=last)
    except NoConsole as error:
        raise Problem(NOT_FOUND, str(error), hint=error.hint) from None
    if not place.address:
        raise Problem(CONFLICT, f"{vm} {place.over or 'is not running on any host'}")
    return place


async def _connect(scope: Scope, client: Client, pools: PoolAccess, vm: str, place: VmLocation, what: str) -> "_Relay":
    try:
        there = await connect_to_host(place, f"/v1/vms/{quote(vm, safe='@')}/{what}", pools.tls)
    except NoConsole as error:
        raise Problem(CONFLICT, str(error), hint=error.hint) from None
    return _Relay(scope, client, vm, place, there)


class _Relay:
    """Relays messages between a viewer and a host for as long as the viewer is authorised and the VM is there."""

    def __init__(self, scope: Scope, client: Client, vm: str, place: VmLocation, there: "ClientConnection") -> None:
        self._scope = scope
        self._client = client
        self._vm = vm
        self._place = place
        self._closing: tuple[int, str] | None = None
        self.there = there
        self.greeting = ""
        self.follows = True

    def accept(self, headers: Mapping[str, str]) -> ASGIApp:
        return Upgrade(self._run, {HOST_HEADER: self._place.host, **headers}, self.there.close)

    async def _run(self, viewer: WebSocket) -> None:
        if self.greeting:
            await viewer.send(self.greeting)
        await run_until_first_ends(
            self._to_viewer(viewer), self._from_viewer(viewer), self._until_revoked(), self._until_moved()
        )
        if self._closing is not None:
            await viewer.close(*self._closing)

    async def _to_viewer(self, viewer: WebSocket) -> None:
        try:
            while True:
                await viewer.send(await self.there.recv())
        except ConnectionClosed as closed:
            lost = MOVED, f"lost the connection to {self._place.host}"
            self._closing = lost if closed.rcvd is None else (closed.rcvd.code, closed.rcvd.reason)

    async def _from_viewer(self, viewer: WebSocket) -> None:
        while (data := await viewer.receive()) is not None:
            with contextlib.suppress(ConnectionClosed):  # `_to_viewer` delivers the remaining output, then reports it
                await self.there.send(data)

    async def _until_revoked(self) -> None:
        while still_admitted(self._scope, interactive=True):  # noqa: ASYNC110 - a token also becomes invalid without any event
            await asyncio.sleep(_CHECK_EVERY_S)
        self._closing = REVOKED, "the session has ended or the permission was withdrawn"

    async def _until_moved(self) -> None:
        """Poll the store, because a host that loses power does not close its connections."""
        while True:
            await asyncio.sleep(_CHECK_EVERY_S)
            try:
                now = await locate_vm(self._client, self._vm)
            except ClientError:
                continue  # Consoles keep working while the store is down.
            except NoConsole:
                self._closing = 1000, f"{self._vm} was deleted"
                return
            if self.follows and now.host not in ("", self._place.host):
                self._closing = MOVED, f"{self._vm} has moved to {now.host}"
                return
