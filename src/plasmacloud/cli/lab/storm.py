"""`plasma lab replay` and `plasma lab shrink`: the schedule of a storm, again and shorter."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.common import completion
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.lab.commands import evidence_directory, lab_console, run_and_exit

if TYPE_CHECKING:
    from plasmacloud.lab.replay.shrink import Tried

SHORTEST = "shortest.jsonl"

_source = click.argument("source", type=click.Path(exists=True, path_type=Path), metavar="FILE|EVIDENCE")
_target = click.option(
    "--target",
    metavar="NAME",
    shell_complete=completion.targets,
    help="Another system than the one that the schedule names.",
)
_out = click.option(
    "--out", type=click.Path(path_type=Path), help="New directory for the evidence. [default: plasma-lab/TIME]"
)


@click.command(
    epilog=examples(
        "plasma lab replay plasma-lab/20260101-120000",
        "plasma lab replay schedule.jsonl --target etcd",
    )
)
@_source
@_target
@_out
@click.pass_context
def replay(ctx: click.Context, source: Path, target: str | None, out: Path | None) -> None:
    """Run the schedule in FILE, or that of the storm in EVIDENCE, once more.

    Exit status as of `plasma lab run`.
    """
    from plasmacloud.lab.replay.plan import plan_again

    plan = plan_again(source, target)
    run_and_exit(ctx, [plan], evidence_directory(out), plan.seed)


@click.command(
    epilog=examples(
        "plasma lab shrink plasma-lab/20260101-120000",
        "plasma lab shrink schedule.jsonl --attempts 10            # for what fails seldom",
    )
)
@_source
@_target
@click.option(
    "--attempts",
    type=click.IntRange(1, 1000),
    default=3,
    show_default=True,
    help="Runs without a failure before a schedule counts as good.",
)
@_out
@click.pass_context
def shrink(ctx: click.Context, source: Path, target: str | None, attempts: int, out: Path | None) -> None:
    """Find a shorter schedule that still fails as the one in FILE, or as the storm in EVIDENCE.

    Faults are left out for as long as it does. The shortest so far is always in shortest.jsonl, so you can stop with
    Ctrl-C. Exit status 0 when a schedule was found that fails, 1 when the whole one never failed.
    """
    from plasmacloud.lab.evaluation import judge_directory
    from plasmacloud.lab.live_display import QuietDisplay
    from plasmacloud.lab.replay.plan import find_storm, plan_again
    from plasmacloud.lab.replay.runs import Interrupted, RealRuns, failed_checks
    from plasmacloud.lab.replay.shrink import shrink as make_shorter
    from plasmacloud.lab.scenarios.storm.planned_schedule import schedule_of
    from plasmacloud.lab.scenarios.storm.schedule import encode

    plan = plan_again(source, target)
    wanted = failed_checks(judge_directory(find_storm(source))) if source.is_dir() and target is None else frozenset()
    if source.is_dir() and target is None and not wanted:
        raise ConfigError(f"the storm in {source} did not fail", hint="there is nothing to make shorter")
    root = evidence_directory(out)
    runs = RealRuns(plan, root, QuietDisplay(lab_console()), wanted)
    shortest = root / SHORTEST

    def tell(tried: "Tried") -> None:
        click.echo(f"{runs.count:>4} runs  {tried}")
        if tried.failures:
            shortest.write_text(encode(tried.schedule), encoding="utf-8")

    try:
        result = make_shorter(schedule_of(plan), runs.run, attempts, tell)
    except Interrupted:
        click.echo(f"stopped; the shortest so far: {shortest}" if shortest.exists() else "stopped; nothing failed yet")
        ctx.exit(ExitCode.INTERRUPTED)
    if result is None:
        click.echo(f"it did not fail in {attempts} runs; --attempts {attempts * 5} tries harder")
        ctx.exit(ExitCode.FAILED)
    click.echo(f"fails in  {', '.join(sorted(runs.wanted))}")
    click.echo(f"schedule  {shortest}   again: plasma lab replay {shortest}")
    click.echo(f"evidence  {runs.evidence}/")
