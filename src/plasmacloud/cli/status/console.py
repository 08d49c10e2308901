"""`plasma console serve`: the web console."""

from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.backup_options import backup_options, backup_target
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FILE, address_option, option
from plasmacloud.cli.common.server_options import max_stale_option, tls_options
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.group(cls=LazyGroup, epilog=examples("plasma console serve"))
def console() -> None:
    """Serve the web console. `plasma status` shows the same overview in a terminal."""


@console.command(
    epilog=examples(
        "plasma console serve                       # http://127.0.0.1:7360",
        "plasma console serve --iam --listen 10.0.0.1:7360 --tls-cert n1.crt --tls-key n1.key \\",
        "    --iam-server https://10.0.0.1:7370 --iam-ca ca.crt",
    )
)
@address_option("--listen", default="127.0.0.1:7360", help="Address for browsers.")
@tls_options
@option("--iam", is_flag=True, help="Require users to sign in, and enforce their roles (see plasma iam).")
@option(
    "--iam-server",
    "identity_servers",
    default="http://127.0.0.1:7370",
    metavar="URL,…",
    help="With --iam: the identity servers that check logins.",
)
@option("--iam-ca", "identity_ca", type=FILE, help="CA certificate used to verify the identity servers.")
@option(
    "--trusted-proxy",
    default="127.0.0.0/8,::1",
    metavar="ADDRESS,…",
    help="With --iam: reverse proxies whose X-Forwarded-* headers are believed.",
)
@option("--public-url", default="", metavar="URL", help="With --iam: the URL behind a proxy, with any sub-path.")
@max_stale_option
@option("--insecure", is_flag=True, help="With --iam: allow remote access without TLS.")
@backup_options
@log_options
@cluster_command
def serve(
    settings: Settings,
    *,
    listen: str,
    certificate: Path | None,
    private_key: Path | None,
    iam: bool,
    identity_servers: str,
    identity_ca: Path | None,
    trusted_proxy: str,
    public_url: str,
    max_stale_s: float,
    insecure: bool,
    log_level: str,
    log_format: str,
    **backups: Any,
) -> None:
    """Serve the web console in the foreground.

    The server is stateless: run any number of them on machines that can reach the store. Without --iam it accepts only
    local connections. Logs go to stderr.
    """
    from plasmacloud.base.address import is_loopback
    from plasmacloud.base.descriptors import raise_descriptor_limit
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.common.http_api.access import make_access
    from plasmacloud.common.http_api.http_client import client_tls, parse_url
    from plasmacloud.console.server.process import serve as serve_console
    from plasmacloud.console.server.reverse_proxy import make_proxy_settings

    access = make_access(
        listen=listen, tls_cert=certificate, tls_key=private_key, insecure=insecure or not iam, identified=iam
    )
    if not iam and not is_loopback(access.listen.host):
        raise ConfigError(
            f"--listen {listen} would allow remote access without sign-in",
            hint="add --iam, or listen on 127.0.0.1",
        )
    if public_url and not iam:
        raise ConfigError("--public-url would allow remote access without sign-in", hint="add --iam")
    proxy = make_proxy_settings(trusted_proxy, public_url) if iam else None
    servers = [parse_url(each.strip(), what="--iam-server") for each in identity_servers.split(",") if each.strip()]
    configure_logging(log_level, log_format)
    raise_descriptor_limit()
    settings.run(
        lambda client: serve_console(
            client,
            access,
            tls=settings.tls,
            max_stale_s=max_stale_s if iam else None,
            identity_servers=servers,
            proxy=proxy,
            backups=backup_target(**backups),
            identity_tls=client_tls(ca=identity_ca) if any(server.secure for server in servers) else None,
        )
    )
