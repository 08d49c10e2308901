"""The election server process: startup, serving and graceful shutdown.

On SIGTERM, SIGINT or SIGHUP the server first resigns, so that another node takes over within milliseconds. It then
finishes pending requests, hooks and audit entries, each with a time limit, and exits with 0. A second signal exits
immediately (`base.signals`); the database releases the lock when the connection closes.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable

import uvloop

from plasmacloud.base.logging import get_logger
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.client import Client
from plasmacloud.common.audit.writer import Audit, open_audit
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.election.server.config import ServerConfig
from plasmacloud.election.server.http_app import make_app
from plasmacloud.election.server.service import RESIGN_S, ElectionService
from plasmacloud.identity.verifier import MAX_STALE_S, Verifier, open_verifier_at_once

log = get_logger("election")


def run(
    config: ServerConfig, identities: Callable[[], Client] | None = None, *, max_stale_s: float = MAX_STALE_S
) -> None:
    """Run the server until a signal stops it. Raises `ConfigError`, or `ElectionRefused` for a permanent backend error.

    ``identities`` creates a client of the store that holds the IAM data. The election never waits for that store, and
    cached identities stay valid for ``max_stale_s`` while it is unreachable.
    """
    assert config.identified == (identities is not None)
    sock = bind(config.listen)
    with sock, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve_callers(config, sock, identities, max_stale_s))


async def _serve_callers(
    config: ServerConfig, sock: socket.socket, identities: Callable[[], Client] | None, max_stale_s: float
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        verifier = audit = None
        if identities is not None:
            client = await stack.enter_async_context(identities())
            verifier = await stack.enter_async_context(open_verifier_at_once(client, max_stale_s=max_stale_s))
            audit = await stack.enter_async_context(open_audit(client, "election"))
        await _serve(config, sock, verifier, audit)


async def _serve(config: ServerConfig, sock: socket.socket, verifier: Verifier | None, audit: Audit | None) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    stop_on_signals(stop.set, log=log)
    service = ElectionService(config)
    app = make_app(service, verifier, audit)
    await app.warm_up()
    http = HttpServer(app, config.tls_files)
    serving = loop.create_task(http.serve(sockets=[sock]))
    contending = loop.create_task(service.run())
    stopping = loop.create_task(stop.wait())
    log.info(
        "serving",
        url=config.advertise,
        node=config.node_id,
        election=config.election,
        campaign="polling" if config.timers.polls else "waiting",
    )
    try:
        await asyncio.wait({serving, contending, stopping}, return_when=asyncio.FIRST_COMPLETED)
        await _resign(service)
        http.stop()
        await service.close()
        await serving
        if contending.done():
            contending.result()  # re-raise the error that ended the election
    finally:
        for task in (serving, contending, stopping):
            task.cancel()
        await asyncio.gather(serving, contending, stopping, return_exceptions=True)
    log.info("stopped")


async def _resign(service: ElectionService) -> None:
    try:
        await service.resign()
    except TimeoutError:
        log.warning("resignation timed out; the backend releases the lock when the session ends", limit_s=RESIGN_S)
