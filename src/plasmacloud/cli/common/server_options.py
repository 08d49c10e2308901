"""Address and TLS options, and the event loop, shared by the data service commands."""

import socket
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from plasmacloud.cli.common.options import FILE, address_option, option, options
from plasmacloud.cli.common.settings import Settings, duration_option

if TYPE_CHECKING:
    from plasmacloud.client import Client


max_stale_option = duration_option(
    "--max-stale",
    "max_stale_s",
    default="24h",
    help="With --iam: how long to accept known callers while the store or all identity servers are down.",
)


tls_options = options(
    option("--tls-cert", "certificate", type=FILE, help="Serve TLS with this certificate (PEM)."),
    option("--tls-key", "private_key", type=FILE, help="The key of --tls-cert."),
)


def server_options(port: int) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add ``name``, ``listen``, ``listen_peer`` (the next port), ``certificate``, ``private_key`` and ``insecure``."""
    return options(
        option("--name", default=lambda: socket.gethostname().partition(".")[0], help="This machine's name."),
        address_option("--listen", default=f"127.0.0.1:{port}", help="Address for clients."),
        address_option(
            "--listen-peer",
            default=f"127.0.0.1:{port + 1}",
            help="Address for peer servers. Like the store, they authenticate this server by --cert.",
        ),
        option("--tls-cert", "certificate", type=FILE, help="TLS certificate for client connections (PEM)."),
        option("--tls-key", "private_key", type=FILE, help="The key of --tls-cert."),
        option("--insecure", is_flag=True, help="Let other machines connect without TLS."),
    )


def run_service(settings: Settings, component: str, serve: "Callable[[Client], Awaitable[None]]") -> None:
    """Run ``serve`` with a store client until a stop signal cancels it."""
    import asyncio
    import gc

    import uvloop

    from plasmacloud.base.descriptors import raise_descriptor_limit
    from plasmacloud.base.memory.allocator import keep_large_buffers
    from plasmacloud.base.memory.out_of_memory import crash_when_out_of_memory

    make_client = settings.client_maker(service=True)

    async def main() -> None:
        crash_when_out_of_memory(asyncio.get_running_loop())
        async with make_client() as client:
            await until_stopped(component, serve(client))

    raise_descriptor_limit()
    keep_large_buffers()
    gc.freeze()
    gc.set_threshold(10_000)
    uvloop.run(main())


async def until_stopped(component: str, work: Awaitable[None]) -> None:
    """Await ``work`` until it ends or a stop signal cancels it."""
    import asyncio

    from plasmacloud.base.logging import get_logger
    from plasmacloud.base.signals import stop_on_signals

    task = asyncio.ensure_future(work)
    stop_on_signals(task.cancel, log=get_logger(component))
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
