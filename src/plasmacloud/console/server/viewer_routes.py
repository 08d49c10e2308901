"""The routes behind the interactive parts of pages: serial consoles, screens and graphs."""

import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

import msgspec
from litestar import Response, get, post
from litestar.response import ServerSentEvent, ServerSentEventMessage

from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.audit.requests import mark_recorded
from plasmacloud.common.authorization.guard import caller_of, needs, still_admitted
from plasmacloud.console.server.live import LivePages
from plasmacloud.console.server.responses import HEADERS, AnyRequest
from plasmacloud.console.server.screen import Stroke, send_strokes, take_screenshot
from plasmacloud.console.server.serial import MAX_TYPED_BYTES, Consoles
from plasmacloud.vmc.api.waits import Waits


@get("/vms/{name:str}/serial", opt=needs("vm.console"), sync_to_thread=False)
def read_serial(request: AnyRequest, name: str, consoles: Consoles, waits: Waits) -> ServerSentEvent:
    """Stream the guest's serial output as JSON strings."""
    return ServerSentEvent(_serial(name, consoles, lambda: not waits.over and still_admitted(request.scope)))


async def _serial(name: str, consoles: Consoles, goes_on: Callable[[], bool]) -> AsyncIterator[ServerSentEventMessage]:
    async for text in consoles.follow(name, goes_on):
        event = "begin" if text is None else "text"
        yield ServerSentEventMessage(event=event, data=msgspec.json.encode(text or "").decode())


@post("/vms/{name:str}/serial", status_code=204, opt=needs("vm.console"))
async def type_serial(request: AnyRequest, name: str, consoles: Consoles) -> None:
    """Send the request body to the serial console. Only a user's first input is audited, not each keystroke."""
    caller = caller_of(request.scope)
    who = caller.name if caller is not None else ""
    if not await consoles.type(name, who, (await request.body())[:MAX_TYPED_BYTES]):
        mark_recorded()


@get("/vms/{name:str}/screen", opt=needs("vm.console"))
async def show_screen(name: str, consoles: Consoles) -> Response[bytes]:
    """Return a PNG screenshot of the VM."""
    headers = {**HEADERS, "Cross-Origin-Resource-Policy": "same-origin"}
    return Response(await take_screenshot(consoles, name), media_type="image/png", headers=headers)


@post("/vms/{name:str}/screen", status_code=204, opt=needs("vm.console"))
async def use_screen(request: AnyRequest, name: str, data: list[Stroke], consoles: Consoles) -> None:
    """Send keys and clicks to the VM. The start of a user's session is audited, not each input."""
    await send_strokes(consoles, name, data)
    caller = caller_of(request.scope)
    if not consoles.begins_at_screen(name, caller.name if caller is not None else ""):
        mark_recorded()


VIEWER_ROUTES: Final = (read_serial, type_serial, show_screen, use_screen)


@contextlib.asynccontextmanager
async def open_viewers(client: Client, live: LivePages, tls: TlsFiles | None) -> AsyncIterator[dict[str, object]]:
    """Yield the values that the routes receive by parameter name. ``tls`` is used to connect to other machines."""
    hosts_tls = ClientTls(tls, protocols=("http/1.1",)) if tls is not None else None
    yield {"consoles": Consoles(live, hosts_tls)}
