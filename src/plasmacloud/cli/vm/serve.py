"""`plasma vm serve`: the HTTP API of VMs and hosts."""

import functools
from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.backup_options import backup_options, backup_target
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FILE, address_option, option
from plasmacloud.cli.common.server_options import max_stale_option, tls_options
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(
    epilog=examples(
        "plasma vm serve",
        "curl -X PUT '127.0.0.1:7380/v1/vms/web1?wait=30s' -d '{\"image\": \"ticker\"}'",
        "plasma vm serve --listen 10.0.0.1:7380 --tls-cert n1.crt --tls-key n1.key --token-file token",
        "plasma vm serve --iam",
    )
)
@address_option("--listen", default="127.0.0.1:7380", help="Address for HTTP.")
@option("--token-file", type=FILE, help="Require the bearer token in this file for all changes.")
@tls_options
@option(
    "--client-ca",
    type=FILE,
    help="Accept client certificates from this CA instead of a token. With --iam: verify certificate-bound tokens.",
)
@option("--iam", is_flag=True, help="Authenticate all callers and authorize them by role (see plasma iam).")
@max_stale_option
@option("--insecure", is_flag=True, help="Allow remote access without TLS or without authentication.")
@option("--advertise", default="", metavar="URL", help="The URL that `plasma login` learns.  [default: --listen]")
@backup_options
@log_options
@cluster_command
def serve(
    settings: Settings,
    *,
    listen: str,
    token_file: Path | None,
    certificate: Path | None,
    private_key: Path | None,
    client_ca: Path | None,
    iam: bool,
    max_stale_s: float,
    insecure: bool,
    log_level: str,
    log_format: str,
    advertise: str,
    **backups: Any,
) -> None:
    """Serve the HTTP API for VMs and hosts, in the foreground.

    The server is stateless: any number of instances can run, on any machine that can reach the store. The API is
    described at /schema/openapi.json. Logs go to stderr.
    """
    from plasmacloud.backup.jobs.snapshots import run_snapshot_jobs
    from plasmacloud.base.descriptors import raise_descriptor_limit
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.base.memory.allocator import keep_large_buffers
    from plasmacloud.base.tasks import run_all
    from plasmacloud.cli.s3.store import connector
    from plasmacloud.common.http_api.access import make_access
    from plasmacloud.common.http_api.http_client import parse_url
    from plasmacloud.operations.api.app import make_app
    from plasmacloud.operations.api.site_provisions import read_provisions
    from plasmacloud.operations.api.site_services import read_services
    from plasmacloud.operations.health.assessor import run_assessor
    from plasmacloud.operations.migrations.runner import keep_migrated
    from plasmacloud.vmc.api import server
    from plasmacloud.vmc.sites.coordinator import coordinate

    if iam and token_file:
        raise ConfigError("--iam and --token-file cannot be used together: the token would bypass role checks")
    configure_logging(log_level, log_format)
    raise_descriptor_limit()
    keep_large_buffers()  # Downloads, uploads, moves, backups and restores pass through this process.
    access = make_access(
        listen=listen,
        token_file=token_file,
        tls_cert=certificate,
        tls_key=private_key,
        client_ca=client_ca,
        insecure=insecure,
        identified=iam,
    )
    stale_s = max_stale_s if iam else None
    application = functools.partial(make_app, backups=backup_target(**backups))
    url = advertise and parse_url(advertise, what="--advertise").text
    settings.run(
        lambda client: server.serve(
            client,
            access,
            max_stale_s=stale_s,
            pool_tls=settings.tls,
            application=application,
            advertise=url,
            background=lambda: run_all(
                coordinate(client, settings.tls, lambda store: read_services(store, settings.tls), read_provisions),
                run_assessor(client, url or access.url),
                keep_migrated(client),
                run_snapshot_jobs(client, settings.tls),
            ),
            connect=connector(settings, service=True),
        ),
        service=True,
    )
