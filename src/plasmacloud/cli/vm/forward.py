"""``plasma vm forward``: ports of this machine that lead to ports of a VM on a network of VMs, wherever the VM is."""

import asyncio
import functools
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, NamedTuple

import click
from websockets.asyncio.client import connect

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.param_type import ParamType
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.vm.commands import safe
from plasmacloud.cli.vm.location import NoConsole, Place, find_place
from plasmacloud.cli.vm.port_forwarder import connect_to, lead, listen

if TYPE_CHECKING:
    import socket

    from plasmacloud.client import Client


class Ports(NamedTuple):
    """One of this machine, and the one of the VM that it leads to."""

    here: int
    there: int


class _PortsType(ParamType[Ports]):
    name = "ports"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Ports:
        """``8080:80``, or one number for both."""
        here, _, there = str(value).partition(":")
        found = [int(port) for port in (here, there or here) if port.isascii() and port.isdecimal()]
        if len(found) != 2 or not all(0 < port < 65536 for port in found):
            self.fail(f"{value!r} is no port; write 22, or 2222:22 for another one here", param, ctx)
        return Ports(*found)


@click.command(
    epilog=examples(
        "plasma vm forward web1 8080:80              # then: curl 127.0.0.1:8080",
        "plasma vm forward web1 2222:22 5432",
    )
)
@click.argument("name", shell_complete=completion.vms)
@click.argument("ports", type=_PortsType(), nargs=-1, required=True, metavar="[HERE:]PORT…")
@cluster_command
def forward(settings: Settings, name: str, ports: tuple[Ports, ...]) -> None:
    """Lead TCP ports of this machine to ports of a VM on a network of VMs, until Ctrl-C.

    Whoever may use this machine can connect to them. Connections break when the VM moves; new ones find it.
    """
    with ExitStack() as open_ports:
        listeners = {pair: open_ports.enter_context(listen([pair.here])) for pair in ports}
        settings.run(lambda client: _forward(client, name, listeners, settings))


async def _find(client: "Client", name: str) -> Place:
    """Raises `NoConsole`."""
    place = await find_place(client, name)
    if place.over or not place.address:
        raise NoConsole(f"{name} {place.over or 'runs nowhere now'}", hint=f"plasma vm show {name}")
    if not place.network:
        hint = f"plasma vm set {name} --network lan; into a network of OVN leads `plasma network floating create`"
        raise NoConsole(f"{name} is on no network of VMs that its host can enter", hint=hint)
    return place


async def _forward(client: "Client", name: str, listeners: "dict[Ports, socket.socket]", settings: Settings) -> None:
    """Until cancelled."""
    place = await _find(client, name)
    ways = [{"here": f"127.0.0.1:{pair.here}", "there": pair.there} for pair in listeners]
    if settings.output == "table":
        for way in ways:
            click.echo(f"{way['here']} leads to port {way['there']} of {name}, on {safe(place.host)}")
    else:
        emit({"name": name, "host": place.host, "ports": ways}, settings.output)

    async def reach(port: int) -> connect:
        return connect_to(await _find(client, name), name, f"ports/{port}", settings.tls)

    await asyncio.gather(
        *(lead(listener, functools.partial(reach, pair.there)) for pair, listener in listeners.items())
    )
