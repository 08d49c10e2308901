"""`plasma vm why-slow`: what a guest waits for, and what helps."""

import textwrap
from typing import Final

import click

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, safe, table
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.identity.api_paths import at

_COLUMNS: Final = 80


@click.command("why-slow", epilog=examples("plasma vm why-slow db1", "plasma vm why-slow db1 --last 5m -o json"))
@click.argument("name", shell_complete=completion.vms)
@duration_option("--last", "period_s", help="How far to look back, from 10s to 5m. The default is 30s.")
@project_command("name")
def why_slow(settings: CloudSettings, name: str, period_s: float | None) -> None:
    """Say what a guest has waited for, who used that resource, and which command helps.

    A cause is named if it has cost a tenth of the time. For the disk, only the latency above the usual one counts.
    This command changes nothing.
    """
    from plasmacloud.vmc.model.drive_load import LONGEST_PERIOD_S
    from plasmacloud.vmc.service.slowness.evidence import Diagnosis
    from plasmacloud.vmc.service.slowness.rates import SHORTEST_PERIOD_S

    if period_s is not None and not SHORTEST_PERIOD_S <= period_s <= LONGEST_PERIOD_S:
        raise click.UsageError("--last must be between 10s and 5m; the console's graphs cover longer periods")
    query = {} if period_s is None else {"seconds": period_s}
    answer = settings.call("GET", at("vms", name, "why-slow"), Diagnosis, query=query)
    if settings.output != "table":
        emit(answer, settings.output)
        return
    click.echo(_wrapped(answer.says))
    for cause in answer.causes:
        click.echo(f"\n{_wrapped(f'! {cause.says} That cost {cause.share:.0%} of the time. {cause.advice}', '  ')}")
        if cause.command:
            click.echo(f"    {safe(cause.command)}")
    if answer.seconds:
        click.echo()
        rows = [
            [safe(line.resource), "not measured" if line.share is None else f"{line.share:.0%}", safe(line.detail)]
            for line in answer.waits
        ]
        table([f"IN THE LAST {answer.seconds:.0f} S", "WAITED", "DETAIL"], rows)


def _wrapped(text: str, indent: str = "") -> str:
    return textwrap.fill(safe(text), _COLUMNS, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)
