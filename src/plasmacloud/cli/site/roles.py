"""The commands that change roles or compare the sites. The sites carry them out, and the commands only wait."""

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
_DRY_RUN: Final = option("--dry-run", is_flag=True, help="Only show the plan.", allow_from_autoenv=False)


@click.command(epilog=examples("plasma site switchover --in-project shop"))
@_within(default="30m")
@_DRY_RUN
@YES
@selecting_command
def switchover(settings: CloudSettings, selection: object, *, within_s: float, dry_run: bool, yes: bool) -> None:
    """Hand VMs to the other site without losing a write.

    Run this where they are the primary, also to fail back. The guests shut down, and start at the other site once it
    has their last writes. Until then, `plasma site resume` cancels the switchover.
    """
    plan, names = _plan(settings, "switchover", "switched over", selection, dry_run=dry_run)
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
    _require_all(plan, "switched over")


@click.command(epilog=examples("plasma site promote --all", "plasma site promote db1 --yes"))
@_within(default="10m")
@_DRY_RUN
@YES
@selecting_command
def promote(settings: CloudSettings, selection: object, *, within_s: float, dry_run: bool, yes: bool) -> None:
    """Start VMs at this site with the data that it has.

    The other site need not be reachable. It powers its own VMs off as soon as it reaches this site; until then,
    `plasma site withdraw` undoes this. To start only this site's own VMs after an outage, use `plasma site resume`.
    """
    plan, names = _plan(settings, "promote", "promoted", selection, dry_run=dry_run)
    if not yes:
        confirm(f"Take over {', '.join(names)}? Newer writes at the other site will be missing here.")
    _change(settings, "promote", selection)
    _wait_for_starts(settings, names, within_s)
    _require_all(plan, "promoted")


@click.command(epilog=examples("plasma site resume --all"))
@_within(default="10m")
@YES
@selecting_command
def resume(settings: CloudSettings, selection: object, *, within_s: float, yes: bool) -> None:
    """Start this site's own VMs that wait for the other site.

    Use this after an outage, if the other site has not taken them over. It also cancels a switchover that has not
    handed over yet. Standbys stay as they are.
    """
    plan, names = _plan(settings, "resume", "resumed", selection, dry_run=False)
    if not yes:
        confirm(f"Let {', '.join(names)} run here? If the other site has taken over, both sites will write.")
    _change(settings, "resume", {"vms": names})
    _wait_for_starts(settings, names, within_s)
    _require_all(plan, "resumed")


@click.command(epilog=examples("plasma site withdraw --all"))
@YES
@selecting_command
def withdraw(settings: CloudSettings, selection: object, *, yes: bool) -> None:
    """Undo a promotion before the other site learns of it.

    The VMs are powered off and fenced here, and keep running there. Once the sites reach each other again,
    `plasma site demote` makes them standbys. If the link has failed in one direction only, the other site may already
    have fenced them; promote them there by name.
    """
    names = _names(_change(settings, "withdraw", selection, dry_run=True))
    if not yes:
        confirm(f"Power off {', '.join(names)}, and leave them to the other site?")
    _change(settings, "withdraw", {"vms": names})
    show(settings, names, *(f"{name} is fenced here, and keeps its data until `plasma site demote`" for name in names))


@click.command(epilog=examples("plasma site demote db1"))
@click.option("--discard", is_flag=True, help="Take no snapshot, so that the writes that only this site has are lost.")
@YES
@selecting_command
def demote(settings: CloudSettings, selection: object, *, yes: bool, discard: bool = False) -> None:
    """Make fenced VMs standbys of the other site.

    Before the other site overwrites a VM, a snapshot named unsent-ID saves its data. Clone that snapshot to get at the
    writes that only this site had, and delete it to release them. A VM that is not fenced must be named.
    """
    if names := _names(_change(settings, "demote", selection, dry_run=True)):
        if not yes:
            confirm(f"Overwrite {', '.join(names)} at this site with the data of the other site?")
        _change(settings, "demote", {"vms": names}, discard=discard)
    kept = "" if discard else "; any writes that it never sent will be kept in a snapshot until you delete it"
    show(
        settings,
        names,
        *([f"{name} is a standby of the other site{kept}" for name in names] or ["no selected VM is fenced"]),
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


def _plan(
    settings: CloudSettings, verb: str, done: str, selection: object, *, dry_run: bool
) -> "tuple[list[Replicated], list[str]]":
    """Print and return the plan of a request, with the VMs that it would change. Exit if nothing is left to do."""
    from plasmacloud.vmc.sites.status import describe_lacks

    plan = _change(settings, verb, selection, dry_run=True)
    plan.sort(key=lambda item: (not item.start_order, item.start_order))
    usable = [item for item in plan if item.role != "skipped"]
    names, moving = _names(usable), [item for item in usable if verb == "switchover" or item.role != "primary"]
    lines = [item.problem if item.role == "skipped" else _describe_step(item, verb, names) for item in plan]
    lines += [f"warning: {text}" for text in describe_lacks(moving) if verb != "resume"]
    if dry_run or not names:
        show(settings, plan if dry_run else [], *(lines or ["no selected VM waits for the other site"]))
        _require_all([] if dry_run else plan, done)
        raise click.exceptions.Exit
    for line in lines:
        say(safe(line))
    return plan, names


def _describe_step(item: "Replicated", verb: str, selected: list[str]) -> str:
    after = ", ".join(name if name in selected else f"{name} (not selected)" for name in item.after)
    start = (f"starts after {after}" if after else "starts") if item.should_run else "stays stopped"
    data = f"; {_describe_data(item)}" if verb == "promote" else ""
    return f"{f'{item.start_order}.' if item.start_order else '-'} {item.name} {start}{data}"


def _require_all(plan: "list[Replicated]", done: str) -> None:
    if skipped := sum(item.role == "skipped" for item in plan):
        raise Incomplete(f"{skipped} of the {len(plan)} selected VMs were not {done}")


def _wait_for_starts(settings: CloudSettings, names: list[str], within_s: float) -> None:
    items = _wait(settings, names, lambda it: it.role == "primary" and it.is_running >= it.should_run, within_s)
    show(settings, items, *(f"{item.name} {_activity(item)} at this site" for item in items))


def _names(items: "list[Replicated]") -> list[str]:
    return [item.name for item in items]


def _roles(item: "Replicated") -> str:
    return f"waiting; it is {item.role} here, and was last {item.other_role or 'missing'} there"


def _activity(item: "Replicated") -> str:
    return "runs" if item.is_running else "is the primary, and stays stopped,"


def _describe_data(item: "Replicated") -> str:
    obstacle = f"; it may not start: {item.cannot_run}" if item.cannot_run and item.role != "primary" else ""
    if item.role != "standby" or item.lag_s is None:
        return f"its role is {item.role}, and it continues with this site's own data{obstacle}"
    return f"its data is {item.lag_text} old{obstacle or (item.problem and f'; {item.problem}')}"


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
                lines = {f"{it.name}: {it.activity or it.obstacle or _roles(it)}" for it in pending}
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
