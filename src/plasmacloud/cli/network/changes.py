"""Options, waiting and output shared by all commands that change networks."""

import functools
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.printable import without_commands
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.confirmation import confirm, seems_typed
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import duration_option

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.common.network_model.changes import Change
    from plasmacloud.common.network_model.state import NetworkState
    from plasmacloud.common.network_model.topology import Topology

Edit = Callable[["Topology"], "Topology"]
_WAIT_S = 10.0


def read_networks(settings: CloudSettings) -> "NetworkState":
    """Read the networks that the user may see, of the chosen project or else of all."""
    from plasmacloud.common.network_model.state import NetworkState
    from plasmacloud.common.network_model.visibility import visible_state
    from plasmacloud.identity.actor import UNRESTRICTED

    state = settings.run(lambda cloud: cloud.state("networks"))
    return visible_state(NetworkState(state.view), UNRESTRICTED, settings.project)


def changes_networks(make_edit: Callable[..., Edit]) -> Callable[..., Any]:
    """Turn a function that builds an `Edit` from the settings and its arguments into a command."""

    @option("--dry-run", is_flag=True, help="Only show what would change.")
    @duration_option(
        "--trial",
        "trial_s",
        help="Roll back a change that blocks SSH after this time, unless you run `plasma network confirm`.",
    )
    @option("--yes", is_flag=True, help="Do not ask before a change that blocks SSH.")
    @option("--no-wait", is_flag=True, help="Do not wait for the hosts to apply the change.")
    @duration_option("--within", default=f"{_WAIT_S:g}s", help="How long to wait for the hosts.")
    @project_command()
    def command(
        settings: CloudSettings,
        *,
        dry_run: bool,
        trial_s: float | None,
        yes: bool,
        no_wait: bool,
        within: float,
        **own: Any,
    ) -> None:
        edit, seconds = make_edit(settings, **own), math.ceil(trial_s or 0)
        if not (yes or dry_run or seconds) and seems_typed():
            _confirm_lockouts(settings, edit)
        carry_out(
            settings,
            lambda cloud: cloud.change_networks(edit, trial_s=seconds, dry_run=dry_run),
            wait=not no_wait,
            within_s=within,
        )

    return functools.update_wrapper(command, make_edit, updated=())


def _confirm_lockouts(settings: CloudSettings, edit: Edit) -> None:
    """Ask before a change that blocks SSH and will not be rolled back."""
    lockouts = settings.run(lambda cloud: cloud.change_networks(edit, trial_s=0, dry_run=True)).lockouts
    if lockouts:
        confirm(without_commands(f"{'; '.join(lockouts)}. Without --trial, this is not rolled back. Continue?"))


def carry_out(
    settings: CloudSettings,
    make: "Callable[[Cloud], Awaitable[Change]]",
    *,
    wait: bool = True,
    within_s: float = _WAIT_S,
) -> None:
    """Make a change and print it. Exit with `ExitCode.INCOMPLETE` if it is stored but a host has not applied it."""
    import msgspec

    async def work(cloud: "Cloud") -> "tuple[Change, list[str]]":
        made = await make(cloud)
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
            say(f"rolling back in {made.trial_s} s unless you run `plasma network confirm`", color="yellow")
        return made, await cloud.hosts_behind(made.revision, within_s) if wait and made.revision else []

    made, behind = settings.run(work)
    if settings.output != "table":
        emit(msgspec.to_builtins(made) | {"behind": behind}, settings.output)
    if behind:
        say(
            f"change stored, but not yet acknowledged by {', '.join(behind)}: see `plasma network status`",
            color="yellow",
        )
        raise click.exceptions.Exit(ExitCode.INCOMPLETE)
