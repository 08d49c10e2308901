"""`plasma site switchover | promote | demote | compare`. The sites carry these out, and the commands only wait."""

import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.units import format_size
from plasmacloud.base.waiting import Polling
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.confirmation import confirm
from plasmacloud.cli.common.errors import Incomplete, say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import safe
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.cli.site.common import YES, request, selecting_command, show, with_api

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.api_connection import ApiConnection
    from plasmacloud.vmc.sites.records import Replicated

_PROGRESS_S: Final = 3.0
_CONTINUES: Final = "the operation continues; see `plasma site status`"

_within = partial(duration_option, "--within", "within_s", help="How long to wait.")


@click.command(epilog=examples("plasma site switchover --in-project shop"))
@_within(default="30m")
@YES
@selecting_command
def switchover(settings: CloudSettings, selection: object, *, within_s: float, yes: bool) -> None:
    """Hand VMs to the other site without losing a write.

    Run this where they are the primary, also to fail back. The guests shut down, and start at the other site once it
    has their last writes. Until then, `plasma site promote` cancels the switchover.
    """
    names = _names(_change(settings, "switchover", selection, dry_run=True))
    if not yes:
        confirm(f"Shut down {', '.join(names)}, and hand them to the other site?")
    _change(settings, "switchover", {"vms": names})

    def is_done(item: "Replicated") -> bool:
        if item.role not in ("draining", "standby"):
            raise Incomplete(f"the switchover of {item.name} has ended with the role {item.role} at this site")
        return item.other_role == "primary" and item.is_running >= item.should_run

    items = _wait(settings, names, is_done, within_s)
    for item in items:
        if item.was_powered_off:
            say(f"warning: {item.name} did not shut down in time, and was powered off", color="yellow")
    show(
        settings, items, *(f"{item.name} {_activity(item)} at the other site, and is a standby here" for item in items)
    )


@click.command(epilog=examples("plasma site promote --all", "plasma site promote db1 --yes"))
@_within(default="10m")
@YES
@selecting_command
def promote(settings: CloudSettings, selection: object, *, within_s: float, yes: bool) -> None:
    """Start VMs at this site with the data that it has.

    The other site need not be reachable. It powers its own VMs off as soon as it reaches this site. This command also
    starts a VM that waits for the other site after an outage.
    """
    before = _change(settings, "promote", selection, dry_run=True)
    for item in before:
        say(safe(item.problem if item.role == "skipped" else f"{item.name}: {_describe_data(item)}"))
    names = [item.name for item in before if item.role != "skipped"]
    if names and not yes:
        confirm(f"Take over {', '.join(names)}? Newer writes at the other site will be missing here.")
    _change(settings, "promote", selection)
    items = _wait(settings, names, lambda it: it.role == "primary" and it.is_running >= it.should_run, within_s)
    show(settings, items, *(f"{item.name} {_activity(item)} at this site" for item in items))
    if len(names) < len(before):
        raise Incomplete(f"{len(before) - len(names)} of the {len(before)} selected VMs were not promoted")


@click.command(epilog=examples("plasma site demote db1"))
@YES
@selecting_command
def demote(settings: CloudSettings, selection: object, *, yes: bool) -> None:
    """Release the data of fenced VMs, and make them standbys.

    Writes that only this site has are overwritten. To keep them, run `plasma vm clone` first. A VM that is not fenced
    must be named.
    """
    if names := _names(_change(settings, "demote", selection, dry_run=True)):
        if not yes:
            confirm(f"Overwrite {', '.join(names)} at this site with the data of the other site?")
        _change(settings, "demote", {"vms": names})
    show(
        settings, names, *([f"{name} is a standby of the other site" for name in names] or ["no selected VM is fenced"])
    )


@click.command(epilog=examples("plasma site compare db1", "plasma site compare --all --repair"))
@option("--repair", is_flag=True, help="Send the data that differs.")
@_within(default="24h")
@selecting_command
def compare(settings: CloudSettings, selection: object, *, repair: bool, within_s: float) -> None:
    """Compare every byte of VMs with their standbys.

    The guests keep running, but the lag of each grows during its comparison. The exit code is 0 only if all are equal.
    """
    names = _names(_change(settings, "compare", selection, repair=repair))
    items = _wait(settings, names, lambda item: item.differing_bytes is not None, within_s)
    outcome = "differed, and were sent again" if repair else "differ"
    lines = (
        f"{it.name}: {format_size(it.differing_bytes)} {outcome}"
        if it.differing_bytes
        else f"{it.name} is equal at both sites"
        for it in items
    )
    show(settings, items, *lines)
    if any(item.differing_bytes for item in items):
        raise click.exceptions.Exit(ExitCode.FAILED)


def _change(settings: CloudSettings, verb: str, selection: object, **query: object) -> "list[Replicated]":
    from plasmacloud.vmc.sites.records import Replicated

    return request(settings, "POST", f"/{verb}", list[Replicated], selection, **query)


def _names(items: "list[Replicated]") -> list[str]:
    return [item.name for item in items]


def _obstacle(item: "Replicated") -> str:
    """Return the VM's problem, unless it follows every change of roles: no acknowledgement, or no first round yet."""
    from plasmacloud.vmc.sites.status import NO_STANDBY

    is_expected = (item.is_urgent and item.role == "primary") or item.problem == NO_STANDBY
    return "" if is_expected else item.problem


def _roles(item: "Replicated") -> str:
    return f"waiting; it is {item.role} here, and was last {item.other_role or 'missing'} there"


def _activity(item: "Replicated") -> str:
    return "runs" if item.is_running else "is the primary, and stays stopped,"


def _describe_data(item: "Replicated") -> str:
    if item.role != "standby" or item.lag_s is None:
        return f"its role is {item.role}, and it continues with this site's own data"
    return f"its data is {item.lag_text} old" + (item.cannot_run and f"; it may not start: {item.cannot_run}")


def _wait(
    settings: CloudSettings, names: list[str], is_done: "Callable[[Replicated], bool]", within_s: float
) -> "list[Replicated]":
    from plasmacloud.client.errors import after_commit
    from plasmacloud.vmc.sites.status import SiteStatus

    async def poll(api: "ApiConnection") -> "list[Replicated]":
        due_s, printed = time.monotonic() + _PROGRESS_S, set[str]()
        async for _ in Polling(within_s, 0.4):
            report = await api.get("/v1/site", SiteStatus)
            items = [item for item in report.items if item.kind == "vm" and item.name in names]
            for name in set(names).difference(_names(items)):
                if report.settings.paired or name not in report.unreplicated_vms:
                    raise Incomplete(f"{name} is no longer replicated")
            if not (pending := [item for item in items if not is_done(item)]):
                return items
            if time.monotonic() >= due_s:
                lines = {f"{it.name}: {it.activity or _obstacle(it) or _roles(it)}" for it in pending}
                for line in sorted(lines - printed):
                    say(safe(line))
                due_s, printed = time.monotonic() + _PROGRESS_S, lines
        raise Incomplete(f"timed out waiting for {', '.join(_names(pending))}", hint=_CONTINUES)

    try:
        with after_commit():
            return with_api(settings, poll)
    except KeyboardInterrupt:
        say(_CONTINUES)
        raise
