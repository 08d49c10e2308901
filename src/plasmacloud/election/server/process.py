"""One election server as a process: contend, serve, and leave in good order.

Leaving in good order (SIGTERM, SIGINT, and SIGHUP when the terminal goes) means: resign first, so that another node
leads within milliseconds; then finish the requests under way, the hooks and the audit; exit with 0. Each step is
bounded. A second signal exits at once (`base.signals`): the database frees the lock of a session whose client is gone.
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
from plasmacloud.common.authorization.verifier import MAX_STALE_S, Verifier, open_verifier_at_once
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.election.server.config import ServerConfig
from plasmacloud.election.server.http_app import make_app
from plasmacloud.election.server.service import RESIGN_S, ElectionService

log = get_logger("election")


def run(
    config: ServerConfig, identities: Callable[[], Client] | None = None, *, max_stale_s: float = MAX_STALE_S
) -> None:
    """Serve until a signal says stop. Blocks. Raises `ConfigError`, and `ElectionRefused` when the store says no.

    ``identities``: makes a client of the store where they are, which the election never waits for. They are good for
    ``max_stale_s`` without it.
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
            contending.result()  # raises what ended the election
    finally:
        for task in (serving, contending, stopping):
            task.cancel()
        await asyncio.gather(serving, contending, stopping, return_exceptions=True)
    log.info("stopped")


async def _resign(service: ElectionService) -> None:
    try:
        await service.resign()
    except TimeoutError:
        log.warning("resigning took too long; the server frees the lock with the session", limit_s=RESIGN_S)
