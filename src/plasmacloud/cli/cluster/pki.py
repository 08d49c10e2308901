"""`plasma pki`: a cluster's own certificate authority, and certificates for its members and clients."""

import shlex
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, FOLDER, option
from plasmacloud.cli.common.output import Columns, format_time, print_listing
from plasmacloud.cli.common.settings import root_settings

_WARN_DAYS = 30.0
_PUBLIC = ".public.crt"  # The suffix of an operator's own certificate, which any CA may have issued.


class _Row(msgspec.Struct, frozen=True):
    """One row of `plasma pki list`."""

    name: str
    hosts: tuple[str, ...]
    expires: datetime
    days_left: float
    state: str


@click.group(
    cls=LazyGroup,
    epilog=examples(
        "plasma pki init pki",
        "plasma pki issue n1 --dir pki --host 10.0.0.1 --host n1.example",
        "plasma pki issue backup --dir pki --client          # for a client",
        "plasma pki list --dir pki",
    ),
)
def pki() -> None:
    """Create and renew the certificates that authenticate members and clients."""


@pki.command(epilog=examples("plasma pki init /etc/plasma/pki", "plasma pki init pki --name staging --days 730"))
@click.argument("directory", type=FOLDER)
@option("--name", default="PlasmaCloud", help="Name in the CA's subject.")
@option("--days", type=int, default=3650, help="Validity of the CA in days.")
def init(directory: Path, name: str, days: int) -> None:
    """Create a certificate authority in DIRECTORY: ca.crt (public) and ca.key (secret)."""
    from plasmacloud.base.pki import init_authority

    made = init_authority(directory, name=name, days=days)
    click.echo(f"{made.path}: {made.name}, valid until {made.not_after:%F}")
    issue = f"plasma pki issue NAME --dir {shlex.quote(str(directory))} --host ADDRESS"
    click.echo(f"next: {issue}   (keep ca.key on this machine)", err=True)


@pki.command(
    epilog=examples(
        "plasma pki issue n1 --dir pki --host 10.0.0.1 --host n1.example",
        "plasma pki issue n1 --dir pki --host 10.0.0.1 --renew",
        "plasma pki issue operator --dir pki --client --days 30",
    )
)
@click.argument("name")
@option("--dir", "directory", type=FOLDER, required=True, help="CA directory; also receives the new files.")
@option("--host", "hosts", multiple=True, help="DNS name or IP address that clients connect to; repeatable.")
@option("--client", is_flag=True, help="Issue a client certificate, which cannot be used by a server.")
@option("--days", type=int, default=365, help="Validity in days.")
@option("--renew", is_flag=True, help="Replace an existing certificate and its key. A machine keeps its key.")
def issue(name: str, directory: Path, hosts: tuple[str, ...], client: bool, days: int, renew: bool) -> None:
    """Issue a certificate for the member or client NAME, as NAME.crt and NAME.key.

    Servers reload replaced files automatically on the next connection.
    """
    from plasmacloud.base.pki import issue as sign

    made = sign(directory, name, hosts, days=days, client_only=client, replace=renew)
    about = ", ".join(made.hosts) or "client only"
    click.echo(f"{made.path}: {about}, valid until {made.not_after:%F}")


@pki.command(epilog=examples("plasma pki renew n4.crt --dir /etc/plasma/pki"))
@click.argument("file", type=FILE)
@option("--dir", "directory", type=FOLDER, required=True, help="The directory with ca.crt and ca.key.")
def renew(file: Path, directory: Path) -> None:
    """Renew the machine certificate in FILE for a year, even if it has expired.

    The certificate keeps its key, addresses and names. The machine's private key is not needed.
    """
    from plasmacloud.base.pki import renew as renew_file

    renewed = renew_file(directory, file)
    click.echo(f"{renewed.path}: {', '.join(renewed.hosts)}, valid until {renewed.not_after:%F}")


@pki.command(name="extend-ca", epilog=examples("plasma pki extend-ca --dir /etc/plasma/pki"))
@option("--dir", "directory", type=FOLDER, required=True, help="The directory with ca.crt and ca.key.")
@option("--days", type=int, default=3650, help="Validity of the CA in days, from now.")
def extend_ca(directory: Path, days: int) -> None:
    """Extend the validity of the CA, even if it has expired.

    The CA keeps its key, so all certificates stay valid. Join tokens must be created again.
    """
    from plasmacloud.base.pki import extend_authority

    extended = extend_authority(directory, days=days)
    click.echo(f"{extended.path}: {extended.name}, valid until {extended.not_after:%F}")
    click.echo("next: copy this file over ca.crt on all other machines and clients", err=True)


@pki.command(name="list", epilog=examples("plasma pki list --dir pki", "plasma pki list --dir pki -o json"))
@option("--dir", "directory", type=FOLDER, required=True, help="The directory of `plasma pki init`.")
@option("-o", "--output", type=click.Choice(["table", "json", "yaml"]), help="Output format.")
@click.pass_context
def list_(ctx: click.Context, directory: Path, output: str | None) -> None:
    """List the certificates and their remaining validity. Exits with status 1 if one has expired."""
    from plasmacloud.base.pki import list_certificates, verify_issued

    now, rows = datetime.now(UTC), []
    for certificate in list_certificates(directory):
        left = certificate.days_left(now)
        state = _state(left, certificate.path.name.endswith(_PUBLIC) or verify_issued(directory, certificate))
        rows.append(_Row(certificate.name, certificate.hosts, certificate.not_after, round(left, 1), state))
    columns: Columns[_Row] = {
        "NAME": lambda row: row.name,
        "HOSTS": lambda row: ", ".join(row.hosts),
        "EXPIRES": lambda row: format_time(row.expires.timestamp()),
        "DAYS LEFT": lambda row: f"{row.days_left:.0f}",
        "STATE": lambda row: row.state,
    }
    print_listing(rows, output or root_settings().output, columns)
    if any(row.state == "expired" for row in rows):
        ctx.exit(ExitCode.FAILED)


def _state(days_left: float, has_expected_issuer: bool) -> str:
    if not has_expected_issuer:
        return "not of this authority"
    if days_left <= 0:
        return "expired"
    return "expires soon" if days_left <= _WARN_DAYS else "valid"
