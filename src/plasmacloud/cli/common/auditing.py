"""Audits the commands that change a cluster without an API route. The others are audited by their requests."""

import contextlib
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common.output import printable

if TYPE_CHECKING:
    from plasmacloud.cli.common.settings import Settings

IN_CLUSTER: Final = "cluster://"
"""The prefix of a backup destination that a command reaches through a route."""
AUDITED: Final = {
    "backup": "attach-disk browse confirm-master-key delete fetch-files prune hold "
    "restore-all restore-bucket restore-vm run verify",
    "backup sealing-key": "export import",
    "cluster": "close leave monitoring token",
    "cluster store": "add remove set",
    "flaredb": "delete import",
    "flaredb tenant": "replicate",
    "pool": "add",
    "s3 bucket": "replicate",
    "s3 user": "create set",
    "s3 webhook": "delete set",
}
AUDITED_ON_MACHINES: Final = {
    "backup": "restore-store",
    "chainfire": "import move-leader",
    "chainfire auth": "disable enable",
    "chainfire member": "add promote rebuild remove update",
    "chainfire role": "add delete grant revoke",
    "chainfire user": "add delete grant passwd revoke",
    "kv": "compact del put txn",
    "kv lease": "grant revoke",
}
"""With ``--endpoints``, these are plain clients of any store, and send only the requests that they were asked for."""


def _describe(settings: "Settings", ctx: click.Context) -> str:
    """Return the entry of an audited command: its arguments and switches. Values and URLs may hold secrets."""
    words = ctx.command_path.removeprefix(ctx.find_root().command_path).split()
    tables = [AUDITED, AUDITED_ON_MACHINES] if settings.own_cluster else [AUDITED] if settings.endpoints_given else []
    is_listed = any(ctx.info_name in table.get(" ".join(words[:-1]), "").split() for table in tables)
    if not is_listed or ctx.params.get("dry_run") or ctx.params.get("place", "").startswith(IN_CLUSTER):
        return ""
    for parameter in ctx.command.params:
        given = ctx.params.get(str(parameter.name))
        if given is True:
            words.append(parameter.opts[0])
        elif isinstance(parameter, click.Argument) and parameter.name not in ("value", "url"):
            values = given if isinstance(given, tuple) else (given,)
            words += (printable(it if isinstance(it, bytes) else os.fsencode(str(it))) for it in values if it)
    return " ".join(word for word in words if "://" not in word)


def run_audited(settings: "Settings", ctx: click.Context, command: Callable[[], int | None]) -> int | None:
    """Run a command and return its exit status. Audit it if it changes the cluster without a route."""
    if not (what := _describe(settings, ctx)):
        return command()
    from plasmacloud.operations.api.local_audit import LocalChange

    change = LocalChange(what)
    shares_input = str(settings.password_file) == "-"  # The command reads its own input before the user's password.
    if not shares_input:
        with contextlib.suppress(PlasmaError):  # Some of them work without a quorum, and the others explain its loss.
            settings.run(change.begin)
    failure: BaseException | None = None
    try:
        if status := command():
            failure = click.exceptions.Exit(status)
        return status
    except BaseException as error:
        failure = error
        raise
    finally:
        with contextlib.suppress(PlasmaError):  # A machine that has left the cluster has no access any more.
            if shares_input:
                settings.run(change.begin)
            if change.intent:
                settings.run(lambda client: change.finish(client, failure))
