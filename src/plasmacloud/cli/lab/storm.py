"""`plasma lab replay` and `plasma lab shrink`: replay and minimize the fault schedule of a storm."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.common import completion
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.lab.commands import evidence_directory, lab_console, out_option, run_and_exit

if TYPE_CHECKING:
    from plasmacloud.lab.replay.shrink import CandidateResult

SHORTEST = "shortest.jsonl"

_source = click.argument("source", type=click.Path(exists=True, path_type=Path), metavar="FILE|EVIDENCE")
_target = option(
    "--target",
    metavar="NAME",
    shell_complete=completion.targets,
    help="Run against this target instead of the one named in the schedule.",
)
_released = option(
    "--released",
    type=click.Path(exists=True, path_type=Path),
    metavar="PATH",
    help="cluster-storm: the installation to test, as a `plasma` executable or a source directory.",
)


@click.command(
    epilog=examples(
        "plasma lab replay plasma-lab/20260101-120000",
        "plasma lab replay schedule.jsonl --target etcd",
    )
)
@_source
@_target
@_released
@out_option
@click.pass_context
def replay(
    ctx: click.Context, source: Path, target: str | None, out: Path | None, released: Path | None = None
) -> None:
    """Replay the fault schedule in FILE, or the schedule of the storm recorded in EVIDENCE.

    The exit status is the same as for `plasma lab run`.
    """
    from plasmacloud.lab.replay.plan import replay_plan

    plan = replay_plan(source, target, released)
    run_and_exit(ctx, [plan], evidence_directory(out), plan.seed)


@click.command(
    epilog=examples(
        "plasma lab shrink plasma-lab/20260101-120000",
        "plasma lab shrink schedule.jsonl --attempts 10            # for a rare failure",
    )
)
@_source
@_target
@_released
@option(
    "--attempts",
    type=click.IntRange(1, 1000),
    default=3,
    help="Number of runs without a failure after which a schedule counts as passing.",
)
@out_option
@click.pass_context
def shrink(
    ctx: click.Context, source: Path, target: str | None, attempts: int, out: Path | None, released: Path | None = None
) -> None:
    """Minimize the failing fault schedule in FILE, or that of the storm recorded in EVIDENCE.

    Faults are removed for as long as the same failure still occurs. The shortest failing schedule so far is saved in
    shortest.jsonl, so you can stop with Ctrl-C. Exit status: 0 if a failing schedule was found, 1 if the full schedule
    never failed.
    """
    from plasmacloud.lab.evaluation import judge_directory
    from plasmacloud.lab.live_display import QuietDisplay
    from plasmacloud.lab.replay.formats import named_checks, planned_schedule
    from plasmacloud.lab.replay.plan import find_storm, replay_plan
    from plasmacloud.lab.replay.runs import Interrupted, ScheduleRunner, failed_checks
    from plasmacloud.lab.replay.shrink import shrink as make_shorter
    from plasmacloud.lab.scenarios.storm.schedule import encode

    plan = replay_plan(source, target, released)
    wanted = failed_checks(judge_directory(find_storm(source))) if source.is_dir() and target is None else frozenset()
    if source.is_dir() and target is None and not wanted:
        raise ConfigError(f"the storm in {source} did not fail", hint="only a failing schedule can be shrunk")
    root = evidence_directory(out)
    schedule = planned_schedule(plan)
    runs = ScheduleRunner(plan, root, QuietDisplay(lab_console()), named_checks(schedule) or wanted)
    shortest = root / SHORTEST

    def tell(tried: "CandidateResult") -> None:
        click.echo(f"{runs.count:>4} runs  {tried}")
        if tried.failures:
            shortest.write_text(encode(tried.schedule), encoding="utf-8")

    try:
        result = make_shorter(schedule, runs.run, attempts, tell)
    except Interrupted:
        click.echo(f"stopped; shortest schedule: {shortest}" if shortest.exists() else "stopped; nothing failed yet")
        ctx.exit(ExitCode.INTERRUPTED)
    if result is None:
        click.echo(f"the schedule did not fail in {attempts} runs; try --attempts {attempts * 5}")
        ctx.exit(ExitCode.FAILED)
    click.echo(f"fails in  {', '.join(sorted(runs.wanted))}")
    installation = f" --released {plan.options['released']}" if "released" in plan.options else ""
    click.echo(f"schedule  {shortest}   again: plasma lab replay {shortest}{installation}")
    click.echo(f"evidence  {runs.evidence}/")
