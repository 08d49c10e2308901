"""What all commands have in common that change networks: their options, their wait, and what they say."""

import functools
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.common.network_model.changes import Change
    from plasmacloud.common.network_model.topology import Topology

Edit = Callable[["Topology"], "Topology"]
_WAIT_S = 10.0


def changes_networks(make_edit: Callable[..., Edit]) -> Callable[..., Any]:
    """Make a command of a function that turns its own arguments into an `Edit`."""

    @click.option("--dry-run", is_flag=True, help="Only say what would change.")
    @click.option(
        "--trial",
        "trial_s",
        type=Duration(),
        default="60s",
        show_default=True,
        metavar="TIME",
        help="A change that closes SSH is taken back after so long, unless you confirm it.",
    )
    @click.option("--confirm", is_flag=True, help="Keep such a change without a trial.")
    @click.option("--no-wait", is_flag=True, help="Do not wait until the hosts obey.")
    @cluster_command
    def command(settings: Settings, *, dry_run: bool, trial_s: float, confirm: bool, no_wait: bool, **own: Any) -> None:
        from plasmacloud.common.network_model.changes import change

        edit, seconds = make_edit(**own), 0 if confirm else math.ceil(trial_s)
        carry_out(settings, lambda client: change(client, edit, trial_s=seconds, dry_run=dry_run), wait=not no_wait)

    return functools.update_wrapper(command, make_edit, updated=())


def carry_out(settings: Settings, make: "Callable[[Client], Awaitable[Change]]", *, wait: bool = True) -> None:
    """Ends with `ExitCode.INCOMPLETE` if it is stored, and a host does not obey yet."""
    import msgspec

    from plasmacloud.common.network_model.changes import hosts_behind

    async def work(client: "Client") -> "tuple[Change, list[str]]":
        made = await make(client)
        if settings.output == "table":
            for line in made.differences:
                click.echo(line if made.revision else line.replace(": ", ": would be ", 1))
            if not made.differences:
                click.echo("nothing to change")
        for line in made.remarks:
            say(line)
        for line in made.lockouts:
            say(f"this may lock you out: {line}", color="yellow")
        if made.trial_s:
            say(f"it is taken back in {made.trial_s} s, unless you enter `plasma network confirm`", color="yellow")
        return made, await hosts_behind(client, made.revision, _WAIT_S) if wait and made.revision else []

    made, behind = settings.run(work)
    if settings.output != "table":
        emit(msgspec.to_builtins(made) | {"behind": behind}, settings.output)
    if behind:
        say(
            f"stored, but not known to be effective on {', '.join(behind)}: see `plasma network status`", color="yellow"
        )
        raise click.exceptions.Exit(ExitCode.INCOMPLETE)
