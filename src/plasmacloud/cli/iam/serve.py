"""`plasma iam serve`, `init` and `sign-in-link`, which need access to the store instead of a login."""

from pathlib import Path
from typing import Any

import click

from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FILE, address_option, option
from plasmacloud.cli.common.server_options import tls_options
from plasmacloud.cli.common.settings import Settings, cluster_command, duration_option
from plasmacloud.cli.common.user_options import new_password


@click.command(
    epilog=examples(
        "plasma iam serve",
        "plasma iam serve --listen 10.0.0.1:7370 --tls-cert n1.crt --tls-key n1.key --client-ca ca.crt",
    )
)
@address_option("--listen", default="127.0.0.1:7370", help="Address for HTTP.")
@tls_options
@option("--client-ca", type=FILE, help="Accept client certificates signed by this CA as logins of their holders.")
@option("--insecure", is_flag=True, help="Accept passwords from other machines without TLS.")
@option(
    "--audit-days",
    type=click.IntRange(min=1),
    default=90,
    help="Audit log retention in days. Use the same value on all identity servers.",
)
@log_options
@cluster_command
def serve(settings: Settings, *, audit_days: int, log_level: str, log_format: str, **http: Any) -> None:
    """Run an identity server (the HTTP API for users, roles and tokens) in the foreground.

    The server is stateless: run any number of them on machines that can reach the store. The API is described at
    /schema/openapi.json. Logs go to stderr.
    """
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.common.http_api.access import make_access
    from plasmacloud.iam import server
    from plasmacloud.operations.migrations.runner import with_migrations

    configure_logging(log_level, log_format)
    access = make_access(tls_cert=http.pop("certificate"), tls_key=http.pop("private_key"), identified=True, **http)
    settings.run(
        lambda client: with_migrations(client, server.serve(client, access, audit_days=audit_days)), service=True
    )


@click.command(epilog=examples("plasma iam init ann", "plasma iam init ann --new-password-file - < password"))
@click.argument("name")
@option("--new-password-file", type=FILE, metavar="FILE", help="File with the password; - for standard input.")
@option("--again", is_flag=True, help="Proceed even if an administrator exists, to recover lost access.")
@cluster_command
def init(settings: Settings, name: str, new_password_file: Path | None, again: bool) -> None:
    """Create the global administrator NAME and the token signing keys.

    This command writes directly to the store, so it needs store access but no login.
    """
    from plasmacloud.iam import server

    password = new_password(name, new_password_file)
    if settings.tls is not None and settings.tls.roster.closed and name != "admin":
        from plasmacloud.iam.changes import read_now

        # Set-up scripts run this command after `plasma cluster init`, which now creates `admin` by itself.
        again = again or list(settings.run(read_now).administrators()) == ["admin"]
    settings.run(lambda client: server.initialize(client, name, password, again=again))
    click.echo(f"{name} is administrator of everything")


@click.command(
    "sign-in-link",
    epilog=examples("plasma iam sign-in-link ann", "plasma iam sign-in-link ann --console https://cloud.example"),
)
@click.argument("name")
@option("--console", default="http://127.0.0.1:7360", metavar="URL", help="The console's URL.")
@duration_option("--lifetime", default="1h", help="Time to use it in.")
@cluster_command
def sign_in_link(settings: Settings, name: str, console: str, lifetime: float) -> None:
    """Print a link that signs NAME in to the console once, without a password or a second factor.

    This command writes directly to the store, so it needs store access but no login.
    """
    from plasmacloud.common.http_api.http_client import parse_url
    from plasmacloud.iam.sign_in_links import create_sign_in_link

    parse_url(console, what="--console")
    click.echo(settings.run(lambda client: create_sign_in_link(client, name, console, lifetime)))
