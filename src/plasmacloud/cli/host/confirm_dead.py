"""`plasma host confirm-dead`: let an operator declare a lost host dead."""

import getpass
from typing import Any

import click

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result
from plasmacloud.identity.api_paths import at


def _login_name() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a user without a name
        return ""


@click.command(
    epilog=examples(
        "plasma host confirm-dead h1 --reason 'no power in rack 2'",
        "plasma host confirm-dead h1 --reason 'mainboard failed' --operator ann",
    )
)
@click.argument("name", shell_complete=completion.hosts)
@click.option("--reason", required=True, metavar="TEXT", help="How you know that it is dead; shown with the host.")
@click.option("--operator", default=_login_name, metavar="NAME", help="Who confirms it.  [default: your login name]")
@cloud_command
def confirm_dead(settings: CloudSettings, name: str, reason: str, operator: str) -> None:
    """Declare a lost host dead, so that its VMs fail over immediately.

    Normally the controller waits before a failover: until the lease expires, then for the restart delay, and longer if
    most hosts are lost. This command ends the wait. It is refused while the host is alive, and the confirmation is
    cleared when the host returns.

    Disks in pools are still fenced from the old host first, so a mistaken confirmation only restarts their VMs. Nothing
    can fence a shared passed-through drive: if a VM has one, switch the host off first.
    """
    if not operator.strip() or not reason.strip():
        raise click.UsageError("--reason and --operator must not be empty")
    body = {"operator": operator.strip(), "reason": reason.strip()}
    note = settings.call("POST", at("hosts", name, "confirm-dead"), dict[str, Any], body, repeatable=True)
    body["operator"] = note["operator"].strip()  # An API server records the user who is logged in.
    text = f"{name} confirmed dead by {body['operator']}; see `plasma vm list --watch`"
    print_result({"name": name, "state": "dead", **body}, settings.output, text)
