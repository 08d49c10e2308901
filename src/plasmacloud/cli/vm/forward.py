"""``plasma vm forward``: forward local TCP ports to a VM on a VM network, on whichever host it runs."""

import asyncio
import functools
from contextlib import ExitStack
from typing import TYPE_CHECKING, NamedTuple

import click
from websockets.asyncio.client import ClientConnection

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe
from plasmacloud.cli.common.param_type import Parsed
from plasmacloud.cli.vm.port_forwarder import forward_connections, listen
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation

if TYPE_CHECKING:
    import socket

    from plasmacloud.cli.common.cloud.interface import Cloud


class Ports(NamedTuple):
    """A local port and the VM port that it is forwarded to."""

    here: int
    there: int


def _parse_ports(text: str) -> Ports:
    """Parse ``8080:80``, or a single number for both ports."""
    here, _, there = text.partition(":")
    found = [int(port) for port in (here, there or here) if port.isascii() and port.isdecimal()]
    if len(found) != 2 or not all(0 < port < 65536 for port in found):
        raise ConfigError(f"{text!r} is not a valid port; use PORT or LOCAL:PORT, such as 22 or 2222:22")
    return Ports(*found)


@click.command(
    epilog=examples(
        "plasma vm forward web1 8080:80              # then: curl 127.0.0.1:8080",
        "plasma vm forward web1 2222:22 5432",
    )
)
@click.argument("name", shell_complete=completion.vms)
@click.argument("ports", type=Parsed("ports", _parse_ports), nargs=-1, required=True, metavar="[HERE:]PORT…")
@project_command("name")
def forward(settings: CloudSettings, name: str, ports: tuple[Ports, ...]) -> None:
    """Forward local TCP ports to a VM on a VM network, until Ctrl-C.

    Only you and root can connect to the ports. Open connections break when the VM moves; new connections reach
    it on its new host.
    """
    with ExitStack() as open_ports:
        listeners = {pair: open_ports.enter_context(listen([pair.here])) for pair in ports}
        settings.run(lambda cloud: _forward(cloud, name, listeners, settings))


async def _find(cloud: "Cloud", name: str) -> VmLocation:
    """Locate the VM. Raises `NoConsole` unless it is running on a network that supports forwarding."""
    place = await cloud.locate(name)
    if place.over or not place.address:
        raise NoConsole(f"{name} {place.over or 'is not running on any host'}", hint=f"plasma vm show {name}")
    if not place.network:
        hint = f"plasma vm set {name} --network lan; for an OVN network, use `plasma network floating create`"
        raise NoConsole(f"{name} is not on a network that supports port forwarding", hint=hint)
    return place


async def _forward(cloud: "Cloud", name: str, listeners: "dict[Ports, socket.socket]", settings: CloudSettings) -> None:
    """Forward connections until cancelled."""
    place = await _find(cloud, name)
    ways = [{"here": f"127.0.0.1:{pair.here}", "there": pair.there} for pair in listeners]
    if settings.output == "table":
        for way in ways:
            click.echo(f"{way['here']} forwards to port {way['there']} of {name}, on {safe(place.host)}")
    else:
        emit({"name": name, "host": place.host, "ports": ways}, settings.output)

    async def reach(port: int) -> ClientConnection:
        return await cloud.open_socket(name, await _find(cloud, name), f"ports/{port}")

    await asyncio.gather(
        *(forward_connections(listener, functools.partial(reach, pair.there)) for pair, listener in listeners.items())
    )
