"""`plasma status`: show whether the cluster can survive the loss of any one machine."""

import contextlib
from datetime import datetime
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit_event, on_terminal, print_result, safe

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.operations.api.status import StatusReport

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
@cloud_command
def status(settings: CloudSettings, watch: bool) -> int:
    """Show whether the cluster can survive the loss of any one machine, and what to do if not.

    The exit code is 0 only if any single host, storage server or store member may fail. A user who has roles in
    some projects only gets the status of their VMs.

    The fault of a machine comes first, with its remedy. Without a quorum, the machines are asked directly.

    If machines have zones, it also shows whether any one zone may fail. For an exit code that depends on that, use
    `plasma host what-if --zones`.
    """
    if watch:
        settings.run(lambda cloud: _watch(cloud, settings.output))
        return ExitCode.OK
    return settings.run(lambda cloud: _show(cloud, settings.output))


async def _show(cloud: "Cloud", output: str) -> int:
    """Print the status, and return the exit code."""
    from plasmacloud.cli.status.screen import report_lines, screen
    from plasmacloud.operations.api.status import cluster_report

    try:
        if output == "table" and (now := await cloud.diagnosis()):
            click.echo("\n".join(screen(now)))
            return ExitCode.OK if now.verdict.may_die else ExitCode.FAILED
        report = await cloud.status()
    except PlasmaError as error:
        if now := await cloud.diagnosis(after=error):
            print_result(cluster_report(now), output, "\n".join(screen(now)))
            if output == "table":  # Programs still get the error on stderr.
                return error.exit_code
        raise
    print_result(report, output, "\n".join(report_lines(report)))
    return ExitCode.OK if report.may_die else ExitCode.FAILED


async def _watch_projects(cloud: "Cloud", output: str) -> None:
    """Print the status of the user's VMs whenever it changes."""
    import asyncio

    from plasmacloud.client import ClientError

    said: object = None
    async with cloud.mirror("inventory", "replicas") as mirror:
        while True:
            revision = mirror.revision
            with contextlib.suppress(ClientError):  # The mirror has reported it.
                report = await cloud.status()
                if (news := (report.sentence, report.advice)) != said:
                    said = news
                    _tell(report, output)
            await asyncio.sleep(_CLOCK_S)
            await mirror.changed(revision, _CALM_S)


async def _watch(cloud: "Cloud", output: str) -> None:
    """Redraw the screen on a terminal; otherwise print a line or document whenever the verdict changes."""
    from plasmacloud.cli.status.screen import screen
    from plasmacloud.operations.api.status import cluster_report
    from plasmacloud.operations.health.overview import build_overview
    from plasmacloud.operations.health.zones import zone_sentence

    if not (await cloud.state("replicas")).complete:
        return await _watch_projects(cloud, output)
    said: object = None
    drawn = output == "table" and on_terminal()
    if drawn:
        click.echo(_CLEAR, nl=False)
    async with cloud.follow_health() as follower:
        while True:
            now = build_overview(follower.current())
            if not now.verdict.is_current:  # With a quorum, the wait would freeze the display of a failover.
                now = await cloud.ask_machines(now)
            if drawn:
                draw(screen(now))
            elif (news := (now.verdict.headline, now.verdict.why, zone_sentence(now.zones))) != said:
                said = news
                _tell(cluster_report(now), output)
            await follower.changed(_CLOCK_S if now.verdict.since_ns and drawn else _CALM_S)


def draw(lines: list[str]) -> None:
    """Draw the lines over the terminal's current contents."""
    click.echo(_TOP + "".join(f"{line}{_REST_OF_LINE}\n" for line in lines) + _REST, nl=False)


def _tell(report: "StatusReport", output: str) -> None:
    from plasmacloud.operations.health.zones import zone_sentence

    zones = f". {zone_sentence(report.zones)}" if report.zones else ""
    emit_event(report, output, f"{datetime.now():%H:%M:%S}  {report.level.sign} {safe(report.sentence + zones)}")
