"""`plasma host confirm-dead`: an operator's word that a host is dead."""

import getpass

import click

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Settings, cluster_command


def _login_name() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a user without a name
        return ""


@click.command(
    epilog=examples(
        "plasma host confirm-dead h1 --reason 'no power in rack 2'",
        "plasma host confirm-dead h1 --reason 'burnt' --operator ann",
    )
)
@click.argument("name", shell_complete=completion.hosts)
@click.option("--reason", required=True, metavar="TEXT", help="How you know, for everybody who looks at the host.")
@click.option("--operator", default=_login_name, metavar="NAME", help="Whose word this is.  [default: your login name]")
@cluster_command
def confirm_dead(settings: Settings, name: str, reason: str, operator: str) -> None:
    """Say that a host is dead. Its VMs go elsewhere at once.

    Hosts that are lost are waited for: a moment when it is one, half a minute when it is most of them, and as long as
    its lease when that is long. This ends the wait. Their disks are closed to the old host first, as always, so a wrong
    word loses no data; its VMs start anew. Refused while the host is alive, and forgotten when it is back.
    """
    from plasmacloud.vmc.service.confirm_dead import confirm_dead

    if not operator.strip() or not reason.strip():
        raise click.UsageError("--reason and --operator are written down, and cannot be empty")
    settings.run(lambda client: confirm_dead(client, name, operator=operator.strip(), reason=reason.strip()))
    if settings.output == "table":
        click.echo(f"{name} is dead, says {operator.strip()}; see `plasma vm list --watch`")
    else:
        emit({"name": name, "state": "dead", "operator": operator.strip(), "reason": reason.strip()}, settings.output)
