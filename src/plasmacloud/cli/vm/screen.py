"""``plasma vm screen``: expose a VM's screen to a local VNC viewer, on whichever host it runs."""

import asyncio
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from websockets.asyncio.client import ClientConnection
from websockets.exceptions import ConnectionClosed

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FILE, PORT, option
from plasmacloud.cli.common.output import print_result, safe
from plasmacloud.cli.vm.port_forwarder import forward_connections, listen, why_closed
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud

_FIRST_PORT: Final = 5900  # of VNC
_PORTS: Final = 100
_PICTURE_S: Final = 15.0


@click.command(
    epilog=examples(
        "plasma vm screen web1                        # then: vncviewer 127.0.0.1:5900",
        "plasma vm screen web1 --port 5950",
        "plasma vm screen web1 --screenshot web1.png",
    )
)
@click.argument("name", shell_complete=completion.vms)
@option("--port", type=PORT, help="Local port.  [default: first free port from 5900]")
@option("--screenshot", type=FILE, metavar="FILE", help="Save a PNG screenshot and exit.")
@project_command("name")
def screen(settings: CloudSettings, name: str, port: int | None, screenshot: Path | None) -> None:
    """Forward a local port to the VM's screen for a VNC viewer, until Ctrl-C.

    Only you and root can connect to the port. The viewer is disconnected when the VM moves; reconnect to reach
    the VM on its new host. Only VMs started with --screen have a screen.
    """
    if screenshot is not None:
        picture = settings.run(lambda cloud: _take_picture(cloud, name))
        with reported_as(ConfigError, f"cannot write {screenshot}"):
            screenshot.write_bytes(picture)
        return
    with listen([port] if port else range(_FIRST_PORT, _FIRST_PORT + _PORTS)) as listener:
        settings.run(lambda cloud: _show(cloud, name, listener, settings))


async def _find(cloud: "Cloud", name: str) -> VmLocation:
    """Locate the VM. Raises `NoConsole` unless it is running with a screen."""
    place = await cloud.locate(name)
    if place.over or not place.address:
        raise NoConsole(f"{name} {place.over or 'is not running'}, so it has no screen", hint=f"plasma vm show {name}")
    if not place.screen:
        raise NoConsole(f"{name} has no screen", hint=f"plasma vm set {name} --screen && plasma vm restart {name}")
    return place


async def _take_picture(cloud: "Cloud", name: str) -> bytes:
    place = await _find(cloud, name)
    try:
        async with await cloud.open_socket(name, place, "screenshot") as host, asyncio.timeout(_PICTURE_S):
            picture = await host.recv()
    except ConnectionClosed as error:
        raise NoConsole(f"{place.host} could not take a screenshot of {name}: {why_closed(error)}") from error
    except TimeoutError as error:
        raise NoConsole(f"{place.host} has sent no screenshot of {name} within {_PICTURE_S:g} s") from error
    assert isinstance(picture, bytes)
    return picture


async def _show(cloud: "Cloud", name: str, listener: socket.socket, settings: CloudSettings) -> None:
    """Forward VNC connections until cancelled."""
    place = await _find(cloud, name)
    address = "{}:{}".format(*listener.getsockname()[:2])
    text = f"{name} on {safe(place.host)}: point a VNC viewer at {address}; press Ctrl-C to stop"
    print_result({"name": name, "host": place.host, "vnc": address}, settings.output, text)

    async def reach() -> ClientConnection:
        return await cloud.open_socket(name, await _find(cloud, name), "screen")

    await forward_connections(listener, reach)
