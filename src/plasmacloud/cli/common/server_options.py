"""Address and TLS options, and the event loop, shared by the data service commands."""

import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common.settings import Duration, Settings

if TYPE_CHECKING:
    from plasmacloud.client import Client

FILE = click.Path(dir_okay=False, path_type=Path)
FOLDER = click.Path(file_okay=False, path_type=Path)

max_stale_option = click.option(
    "--max-stale",
    "max_stale_s",
    type=Duration(),
    default="24h",
    show_default=True,
    metavar="TIME",
    help="With --iam: how long to accept known callers while the store or all identity servers are down.",
)


def server_options(port: int) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add ``name``, ``listen``, ``listen_peer`` (the next port), ``certificate``, ``private_key`` and ``insecure``."""
    address: dict[str, Any] = {"show_default": True, "metavar": "HOST:PORT"}
    options = (
        click.option("--name", default=lambda: socket.gethostname().partition(".")[0], help="This machine's name."),
        click.option("--listen", default=f"127.0.0.1:{port}", help="Address for clients.", **address),
        click.option(
            "--listen-peer",
            default=f"127.0.0.1:{port + 1}",
            help="Address for peer servers. Like the store, they authenticate this server by --cert.",
            **address,
        ),
        click.option("--tls-cert", "certificate", type=FILE, help="TLS certificate for client connections (PEM)."),
        click.option("--tls-key", "private_key", type=FILE, help="The key of --tls-cert."),
        click.option("--insecure", is_flag=True, help="Let other machines connect without TLS."),
    )

    def add(command: Callable[..., Any]) -> Callable[..., Any]:
        for option in reversed(options):
            command = option(command)
        return command

    return add


def run_service(settings: Settings, component: str, serve: "Callable[[Client], Awaitable[None]]") -> None:
    """Run ``serve`` with a store client until a stop signal cancels it."""
    import asyncio
    import gc

    import uvloop

    from plasmacloud.base.descriptors import raise_descriptor_limit
    from plasmacloud.base.logging import get_logger
    from plasmacloud.base.memory.allocator import keep_large_buffers
    from plasmacloud.base.memory.out_of_memory import crash_when_out_of_memory
    from plasmacloud.base.signals import stop_on_signals

    make_client = settings.client_maker(service=True)

    async def main() -> None:
        crash_when_out_of_memory(asyncio.get_running_loop())
        async with make_client() as client:
            task = asyncio.ensure_future(serve(client))
            stop_on_signals(task.cancel, log=get_logger(component))
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    raise_descriptor_limit()
    keep_large_buffers()
    gc.freeze()
    gc.set_threshold(10_000)
    uvloop.run(main())
