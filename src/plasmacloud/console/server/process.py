"""Startup and shutdown of the console server."""

import asyncio
import contextlib
import ssl
from collections.abc import Coroutine, Sequence
from typing import Final

from plasmacloud.backup.jobs.snapshots import run_snapshot_jobs
from plasmacloud.base.logging import get_logger
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, ClientError
from plasmacloud.common.audit.writer import open_audit
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.http_client import Url
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.console.server.app import make_app
from plasmacloud.console.server.host_usage import poll_usage
from plasmacloud.console.server.live import PREFIXES, LivePages
from plasmacloud.console.server.reverse_proxy import BehindProxy, ProxySettings
from plasmacloud.console.server.sign_in import IdentityService
from plasmacloud.console.server.site_polling import poll_services
from plasmacloud.console.server.viewer_routes import open_viewers
from plasmacloud.identity.verifier import open_verifier
from plasmacloud.operations.api.backup_routes import BackupTarget
from plasmacloud.operations.health.doctor_checks import run_checks
from plasmacloud.operations.health.doctor_inputs import gather_inputs
from plasmacloud.operations.health.snapshot_watcher import follow
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.service.vms.live_inventory import share_mirror

_EXAMINATION_PAUSE_S: Final = 10.0
_EXAMINED_EVERY_S: Final = 600.0

log = get_logger("console")


async def _together(*tasks: Coroutine[None, None, None]) -> None:
    """Run the tasks concurrently until one of them fails."""
    async with asyncio.TaskGroup() as group:
        for task in tasks:
            group.create_task(task)


async def _examine(client: Client, live: LivePages, tls: TlsFiles | None) -> None:
    """Run the doctor checks periodically while the console has a viewer, until cancelled."""
    while True:
        await live.awake.wait()
        live.wants_checks.clear()
        with contextlib.suppress(ClientError):
            live.set_warnings(run_checks(await gather_inputs(client, tls)))
        await asyncio.sleep(_EXAMINATION_PAUSE_S)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(live.wants_checks.wait(), _EXAMINED_EVERY_S)


async def serve(
    client: Client,
    access: Access,
    *,
    tls: TlsFiles | None = None,
    max_stale_s: float | None = None,
    identity_servers: Sequence[Url] = (),
    identity_tls: ssl.SSLContext | None = None,
    proxy: ProxySettings | None = None,
    backups: BackupTarget | None = None,
) -> None:
    """Serve the console until a stop signal arrives.

    ``tls`` is the client configuration for connections to other machines. If ``max_stale_s`` is set, users must sign
    in, and identities stay valid for that long while the store is unreachable. Raises `ConfigError`, or `ClientError`
    if the store is unreachable at startup.
    """
    async with contextlib.AsyncExitStack() as stack:
        listener = stack.enter_context(bind(access.listen))
        await stack.enter_async_context(share_mirror(client))
        verifier = audit = None
        if max_stale_s is not None:
            verifier = await stack.enter_async_context(open_verifier(client, max_stale_s=max_stale_s))
            audit = await stack.enter_async_context(open_audit(client, "console"))
        live = LivePages(
            await stack.enter_async_context(follow(client, PREFIXES, polls=False)), has_backup_target=bool(backups)
        )
        waits = Waits()
        identities = IdentityService(identity_servers, identity_tls)
        viewers = await stack.enter_async_context(open_viewers(client, live, tls))
        app = make_app(client, live, waits, access, identities, verifier, audit, viewers, tls, backups)
        http = HttpServer(app if proxy is None else BehindProxy(app, proxy), access.tls, proxy_headers=False)

        def stop() -> None:
            waits.end()
            http.stop()

        stop_on_signals(stop, log=log)
        log.info("serving", url=access.listen.url_with("https" if access.tls else "http"))
        polls = poll_usage(live, tls), poll_services(client, live, tls), live.keep_surveying(client, tls)
        jobs = run_snapshot_jobs(client, tls)  # The console may be the cluster's only API server.
        looking = asyncio.create_task(_together(live.run(client), _examine(client, live, tls), jobs, *polls))
        serving = asyncio.create_task(http.serve(sockets=[listener]))
        try:
            await asyncio.wait({looking, serving}, return_when=asyncio.FIRST_COMPLETED)
            if looking.done():
                looking.result()  # re-raise the task's exception
        finally:
            stop()
            looking.cancel()
            await asyncio.gather(looking, serving, return_exceptions=True)
    log.info("stopped")
