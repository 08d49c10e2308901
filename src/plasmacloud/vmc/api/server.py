"""Startup and shutdown of the API server."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine

from litestar.types import ASGIApp

from plasmacloud.base.logging import get_logger
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.audit.writer import open_audit
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.discovery import API, announced
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.control.cluster_level import check_release_if_reachable
from plasmacloud.identity.verifier import open_verifier
from plasmacloud.vmc.api.app import make_app
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.ec2.app import Ec2Api
from plasmacloud.vmc.ec2.authentication import Connect
from plasmacloud.vmc.service.vms.live_inventory import share_mirror

log = get_logger("api")


async def serve(
    client: Client,
    access: Access,
    *,
    max_stale_s: float | None = None,
    pool_tls: TlsFiles | None = None,
    application: Callable[..., ASGIApp] = make_app,
    advertise: str = "",
    connect: Connect | None = None,
    background: Callable[[], Coroutine[None, None, None]] | None = None,
) -> None:
    """Serve the API until a stop signal arrives, then give open requests two seconds. Raises `ConfigError`.

    If ``max_stale_s`` is set, callers need IAM identities, which stay valid for that long while the store is
    unreachable. The store must then be reachable at startup, or `ClientError` is raised. Such a server announces
    its URL, or ``advertise``, for `plasma login` to find. ``application`` takes the arguments of `make_app`.
    """
    await check_release_if_reachable(client)
    async with contextlib.AsyncExitStack() as stack:
        listener = stack.enter_context(bind(access.listen))
        await stack.enter_async_context(share_mirror(client))
        verifier = audit = None
        if max_stale_s is not None:
            verifier = await stack.enter_async_context(open_verifier(client, max_stale_s=max_stale_s))
            audit = await stack.enter_async_context(open_audit(client, "vm"))
            await stack.enter_async_context(announced(client, API, advertise or access.url))
        waits = Waits()
        app = Ec2Api(
            application(client, waits, access, verifier, audit, pool_tls), client, verifier, audit, pool_tls, connect
        )
        stack.push_async_callback(app.jobs.cancel)
        if background is not None:
            stack.push_async_callback(cancel_all, asyncio.create_task(background()))
        http = HttpServer(app, access.tls)

        def stop() -> None:
            waits.end()
            http.stop()

        stop_on_signals(stop, log=log)
        log.info("serving", url=access.listen.url_with("https" if access.tls else "http"))
        await asyncio.ensure_future(http.serve(sockets=[listener]))
    log.info("stopped")
