"""`plasma iam serve`, `init` and `sign-in-link`, which need access to the store instead of a login."""

from pathlib import Path

import click

from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command
from plasmacloud.cli.common.user_options import new_password

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(
    epilog=examples(
        "plasma iam serve",
        "plasma iam serve --listen 10.0.0.1:7370 --tls-cert n1.crt --tls-key n1.key --client-ca ca.crt",
    )
)
@click.option("--listen", default="127.0.0.1:7370", show_default=True, metavar="HOST:PORT", help="Address for HTTP.")
@click.option("--tls-cert", "certificate", type=_FILE, help="Serve TLS with this certificate (PEM).")
@click.option("--tls-key", "private_key", type=_FILE, help="The key of --tls-cert.")
@click.option(
    "--client-ca", type=_FILE, help="Accept client certificates signed by this CA as logins of their holders."
)
@click.option("--insecure", is_flag=True, help="Accept passwords from other machines without TLS.")
@click.option(
    "--audit-days",
    type=click.IntRange(min=1),
    default=90,
    show_default=True,
    help="Audit log retention in days. Use the same value on all identity servers.",
)
@log_options
@cluster_command
def serve(
    settings: Settings,
    *,
    listen: str,
    certificate: Path | None,
    private_key: Path | None,
    client_ca: Path | None,
    insecure: bool,
    audit_days: int,
    log_level: str,
    log_format: str,
) -> None:
    """Run an identity server (the HTTP API for users, roles and tokens) in the foreground.

    The server is stateless: run any number of them on machines that can reach the store. The API is described at
    /schema/openapi.json. Logs go to stderr.
    """
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.common.http_api.access import make_access
    from plasmacloud.iam import server

    configure_logging(log_level, log_format)
    access = make_access(
        listen=listen,
        tls_cert=certificate,
        tls_key=private_key,
        client_ca=client_ca,
        insecure=insecure,
        identified=True,
    )
    settings.run(
        lambda client: server.serve(client, access, audit_days=audit_days),
        service=True,
    )


@click.command(epilog=examples("plasma iam init ann", "plasma iam init ann --new-password-file - < password"))
@click.argument("name")
@click.option("--new-password-file", type=_FILE, metavar="FILE", help="File with the password; - for standard input.")
@click.option("--again", is_flag=True, help="Proceed even if an administrator exists, to recover lost access.")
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
@click.option("--console", default="http://127.0.0.1:7360", show_default=True, metavar="URL", help="The console's URL.")
@click.option("--lifetime", type=Duration(), default="1h", show_default=True, metavar="TIME", help="Time to use it in.")
@cluster_command
def sign_in_link(settings: Settings, name: str, console: str, lifetime: float) -> None:
    """Print a link that signs NAME in to the console once, without a password or a second factor.

    This command writes directly to the store, so it needs store access but no login.
    """
    from plasmacloud.common.http_api.http_client import parse_url
    from plasmacloud.iam.sign_in_links import create_sign_in_link

    parse_url(console, what="--console")
    click.echo(settings.run(lambda client: create_sign_in_link(client, name, console, lifetime)))
