"""The WebSocket server for the serial consoles of this host's VMs: ``/v1/vms/NAME/console``.

A viewer receives the retained log, then live output. All viewers read the same file (`console_log`), so there can be
any number of them and a slow one delays nobody. Input goes to QEMU through `serial_input`.

``?from=N`` starts at log offset N, ``?last=N`` at roughly the last N bytes, and ``?run=1`` at the VM's latest start;
``?once=1`` ends after the retained log. The response header ``console-position`` gives the actual offset, so that a
viewer can resume. The connection closes when the guest exits. There is no authentication; browsers are refused, since
any web page could make them connect.

For ``/v1/vms/NAME/screen`` and ``…/screenshot`` see `screens`; for ``…/ports/22`` see `gateways`.
``/v1/usage`` sends one `UsageReport` as JSON; ``?history=KEY`` asks for the last hour of one key, and
``?period=SECONDS`` for both ends of that period.
"""

import asyncio
import contextlib
import http
import logging
import re
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

import msgspec
from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response
from websockets.protocol import State

from plasmacloud.base.tls import ServerTls
from plasmacloud.vmc.host.agent import console_log
from plasmacloud.vmc.host.agent.gateways import Gateways
from plasmacloud.vmc.host.agent.screens import Screens
from plasmacloud.vmc.host.agent.serial_input import SerialInput
from plasmacloud.vmc.host.data_dir import DataDir, file_stem, run_stem
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.host.usage.sampler import UsageSampler

POSITION_HEADER = "console-position"
_PATH = re.compile(r"/v1/vms/([a-z0-9.@-]+)/(console|screen|screenshot|ports/\d{1,5})")
_USAGE = "/v1/usage"
_QUERY = ("from", "last", "run", "once")
_LOOK_EVERY_S = 0.03
_LOOK_WHILE_TYPING_S = 0.005

_nowhere = logging.getLogger("plasmacloud.consoles")
_nowhere.disabled = True  # the library logs a traceback for each connection that it refuses


class ConsoleServer:
    """Serves consoles, screens and port forwards.

    ``guests`` returns the keeper's guests by VM name. With ``tls``, viewers need a client certificate.
    """

    def __init__(
        self,
        data_dir: DataDir,
        guests: Callable[[], Mapping[str, GuestView]],
        gateways: Gateways,
        tls: ServerTls | None = None,
        usage: UsageSampler | None = None,
    ) -> None:
        self._usage = usage
        self._gateways = gateways
        self._tls = tls
        self._data_dir = data_dir
        self._guests = guests
        self._screens = Screens(data_dir, guests)
        self._inputs: dict[str, SerialInput] = {}  # per QEMU process; small, so never removed

    async def run(self, listener: socket.socket) -> None:
        """Serve connections until cancelled."""
        async with serve(
            self._show,
            sock=listener,
            ssl=self._tls.context if self._tls is not None else None,
            process_request=self._find,
            process_response=self._tell_position,
            origins=[None],
            compression=None,
            max_size=1 << 16,
            server_header=None,
            logger=_nowhere,
        ) as server:
            await server.serve_forever()

    def _find(self, connection: ServerConnection, request: Request) -> Response | None:
        """Return an HTTP error if the request is invalid or its target is not on this host."""
        if self._usage is not None and urlsplit(request.path).path == _USAGE:
            return None
        path = _PATH.fullmatch(unquote(urlsplit(request.path).path))
        if path is None:
            return connection.respond(http.HTTPStatus.NOT_FOUND, "consoles are at /v1/vms/NAME/console\n")
        if path[2].startswith("ports/"):
            there = self._gateways.leads_to(path[1])
            return (
                None if there else connection.respond(http.HTTPStatus.NOT_FOUND, f"{path[1]} has no VM network here\n")
            )
        if path[2] != "console":
            there = self._screens.has(path[1])
            return None if there else connection.respond(http.HTTPStatus.NOT_FOUND, f"{path[1]} has no display here\n")
        if self._log_of(path[1]) is None:
            return connection.respond(http.HTTPStatus.NOT_FOUND, f"{path[1]} has not run on this host\n")
        if None in (_number(request.path, name) for name in _QUERY):
            return connection.respond(http.HTTPStatus.BAD_REQUEST, f"{', '.join(_QUERY)} must be numbers\n")
        return None

    def _tell_position(self, _connection: ServerConnection, request: Request, response: Response) -> None:
        if response.status_code != http.HTTPStatus.SWITCHING_PROTOCOLS or _kind(request.path) != "console":
            return
        response.headers[POSITION_HEADER] = str(self._begin(request.path))

    def _begin(self, path: str) -> int:
        """Return the log offset at which the request asks to start."""
        file = self._log_of(_name(path))
        if file is None:
            return 0
        if last := _number(path, "last"):
            return console_log.line_start(file, max(0, console_log.size(file) - last))
        guest = self._guests().get(_name(path))
        if _number(path, "run") and guest is not None:
            return guest.console_from
        return console_log.read(file, _number(path, "from") or 0, 0)[0]

    async def _show(self, viewer: ServerConnection) -> None:
        """Serve one viewer until it disconnects or the guest exits."""
        assert viewer.request is not None
        assert viewer.response is not None
        if self._usage is not None and _kind(viewer.request.path) == _USAGE:
            key = parse_qs(urlsplit(viewer.request.path).query).get("history", [""])[-1]
            with contextlib.suppress(ConnectionClosed):
                await viewer.send(
                    msgspec.json.encode(await self._usage.report(key, _number(viewer.request.path, "period") or 0))
                )
            return None
        vm = _name(viewer.request.path)
        match _kind(viewer.request.path):
            case "screen":
                return await self._screens.show(viewer, vm)
            case "screenshot":
                return await self._screens.send_picture(viewer, vm)
            case kind if kind.startswith("ports/"):
                return await self._gateways.show(viewer, vm, int(kind.removeprefix("ports/")))
        typing = asyncio.create_task(self._type(viewer, vm))
        try:
            await self._send_log(viewer, vm, int(viewer.response.headers[POSITION_HEADER]))
            await viewer.close(reason="the guest has ended")
        except ConnectionClosed:
            pass
        finally:
            typing.cancel()
            await asyncio.wait({typing})

    async def _send_log(self, viewer: ServerConnection, vm: str, position: int) -> None:
        once = bool(viewer.request and _number(viewer.request.path, "once"))
        while (file := self._log_of(vm)) is not None:
            guest = self._guests().get(vm)
            over = once or guest is None or guest.state is GuestState.ENDED
            position, data = console_log.read(file, position)
            if data:
                await viewer.send(data)
                position += len(data)
            elif over:
                return
            else:
                typed = guest and self._inputs.get(run_stem(guest.vm, guest.uuid, guest.generation))
                await asyncio.sleep(_LOOK_WHILE_TYPING_S if typed and typed.in_use else _LOOK_EVERY_S)
                if viewer.state is not State.OPEN:
                    return

    async def _type(self, viewer: ServerConnection, vm: str) -> None:
        async for data in viewer:
            guest = self._guests().get(vm)
            if guest is None or guest.state is GuestState.ENDED:
                continue
            run = run_stem(guest.vm, guest.uuid, guest.generation)
            if run not in self._inputs:
                self._inputs[run] = SerialInput(self._data_dir.socket_path(f"vms/{run}.tty"))
            await self._inputs[run].type(data.encode() if isinstance(data, str) else data)

    def _log_of(self, vm: str) -> Path | None:
        """Return the console log of the current or most recent VM with this name."""
        guest = self._guests().get(vm)
        if guest is not None:
            files = [self._data_dir.vms / f"{file_stem(guest.vm, guest.uuid)}.console"]
        else:
            files = [file for file in self._data_dir.vms.glob("*.console") if file.stem[:-9] == vm]
        there = [(file.stat().st_mtime, file) for file in files if file.exists()]
        return max(there)[1] if there else None


def _name(path: str) -> str:
    return _parts(path)[1]


def _kind(path: str) -> str:
    return _USAGE if urlsplit(path).path == _USAGE else _parts(path)[2]


def _parts(path: str) -> re.Match[str]:
    found = _PATH.fullmatch(unquote(urlsplit(path).path))
    assert found is not None, "other requests are refused"
    return found


def _number(path: str, name: str) -> int | None:
    """Return a numeric query parameter: 0 if absent, None if not a number."""
    text = parse_qs(urlsplit(path).query).get(name, ["0"])[-1]
    return int(text) if text.isascii() and text.isdecimal() else None
