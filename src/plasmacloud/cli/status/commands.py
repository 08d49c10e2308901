"""`plasma status`: show whether the cluster can survive the loss of any one machine."""

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, json_text, on_terminal
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.operations.health.overview import Overview

_CLOCK_S: Final = 0.2
"""The redraw interval while a failover timer is running."""
_CALM_S: Final = 10.0
_CLEAR: Final = "\x1b[2J"
_TOP, _REST_OF_LINE, _REST = "\x1b[H", "\x1b[K", "\x1b[J"
"""Escape sequences that move to the top and erase old text while overwriting it, which avoids flicker."""


@click.command(
    epilog=examples(
        "plasma status",
        "plasma status --watch                      # see a failover happen",
        "plasma status > /dev/null || page-on-call",
    )
)
@click.option("--watch", is_flag=True, help="Keep showing changes until Ctrl-C.")
@cluster_command
def status(settings: Settings, watch: bool) -> int:
    """Show whether the cluster can survive the loss of any one machine, and what to do if not.

    The exit code is 0 only if any single host, storage server or store member may fail.
    """
    if watch:
        settings.run(lambda client: _watch(client, settings.output))
        return ExitCode.OK
    now = settings.run(_read)
    _show(now, settings.output)
    return ExitCode.OK if now.verdict.may_die else ExitCode.FAILED


async def _read(client: "Client") -> "Overview":
    from plasmacloud.operations.health.overview import build_overview
    from plasmacloud.operations.health.snapshot_watcher import read_snapshot

    return build_overview(await read_snapshot(client))


async def _watch(client: "Client", output: str) -> None:
    """Redraw the screen on a terminal; otherwise print a line or document whenever the verdict changes."""
    from plasmacloud.cli.status.screen import screen
    from plasmacloud.operations.health.overview import build_overview
    from plasmacloud.operations.health.snapshot_watcher import follow

    said: object = None
    drawn = output == "table" and on_terminal()
    if drawn:
        click.echo(_CLEAR, nl=False)
    async with follow(client) as follower:
        while True:
            now = build_overview(follower.current())
            if drawn:
                draw(screen(now))
            elif (news := (now.verdict.headline, now.verdict.why)) != said:
                said = news
                _tell(now, output)
            await follower.changed(_CLOCK_S if now.verdict.since_ns and drawn else _CALM_S)


def draw(lines: list[str]) -> None:
    """Draw the lines over the terminal's current contents."""
    click.echo(_TOP + "".join(f"{line}{_REST_OF_LINE}\n" for line in lines) + _REST, nl=False)


def _show(now: "Overview", output: str) -> None:
    if output == "table":
        from plasmacloud.cli.status.screen import screen

        click.echo("\n".join(screen(now)))
    else:
        emit(plain(now), output)


def _tell(now: "Overview", output: str) -> None:
    from plasmacloud.cli.vm.progress import safe

    if output == "table":
        verdict = now.verdict
        click.echo(f"{datetime.now():%H:%M:%S}  {verdict.level.sign} {safe(verdict.sentence(now.now_ns))}")
    elif output == "json":
        click.echo(json_text(plain(now)))
    else:
        click.echo("---")
        emit(plain(now), output)


def plain(now: "Overview") -> dict[str, Any]:
    """Convert an overview to plain values for JSON and YAML. ``time`` is when it was observed."""
    import msgspec

    verdict = now.verdict
    return {
        "time": datetime.fromtimestamp(now.now_ns / 1e9, UTC).isoformat(),
        "may_die": verdict.may_die,
        "sentence": verdict.sentence(now.now_ns),
        "level": verdict.level.value,
        "vms_up": verdict.up,
        "vms_wanted": verdict.wanted,
        "figures": msgspec.to_builtins(verdict.figures),
        "last_tried": now.last_tried,
        "must_not_die": msgspec.to_builtins(now.dangers),
        "advice": msgspec.to_builtins(now.advice),
        "hosts": [
            {"name": line.status.name, "state": line.status.state, "may_die": line.may_die, "why": line.says}
            for line in now.hosts
        ],
        "store": msgspec.to_builtins(now.store),
    }
