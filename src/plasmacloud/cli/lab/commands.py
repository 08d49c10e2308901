"""`plasma lab`: run and list scenarios, and re-check the evidence of an earlier run."""

import random
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click
from click.core import ParameterSource

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.units import parse_duration
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.named_file import write_page
from plasmacloud.cli.common.options import EXISTING_FOLDER, FILE, option, options
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.console import Console

    from plasmacloud.lab.engine.coverage import Coverage
    from plasmacloud.lab.engine.plan import ScenarioPlan
    from plasmacloud.lab.engine.suite import Suite
    from plasmacloud.lab.report.baseline import Baseline
    from plasmacloud.lab.report.report import Report
    from plasmacloud.lab.runner import ExternalRun
    from plasmacloud.lab.scenarios.base import Scenario

PRESET_NAMES = ("full", "quick", "demo", "resilience", "faults", "complete")

out_option = option(
    "--out", type=click.Path(path_type=Path), help="New directory for the evidence. [default: plasma-lab/TIME]"
)
_baseline_options = options(
    option("--baseline", type=EXISTING_FOLDER, metavar="DIRECTORY", help="Evidence of an earlier run to compare with."),
    option("--fail-if-slower", is_flag=True, help="Exit 1 if outages are significantly longer than in --baseline."),
)


@click.group(
    cls=LazyGroup,
    lazy={
        "init": Lazy("plasmacloud.cli.lab.target:init", "Create a target file for your own service."),
        "check": Lazy("plasmacloud.cli.lab.target:check", "Validate and smoke-test a target file."),
        "replay": Lazy("plasmacloud.cli.lab.storm:replay", "Replay the fault schedule of a storm."),
        "shrink": Lazy("plasmacloud.cli.lab.storm:shrink", "Find a shorter schedule that still fails."),
        "accept": Lazy("plasmacloud.cli.lab.accept:accept", "Test an installed cluster before production."),
        "drill": Lazy("plasmacloud.cli.cluster.maintenance:drill", "Kill this host and record the failover."),
        "docs": Lazy("plasmacloud.cli.lab.docs:docs", "Generate an HA behavior page from a run."),
        "check-history": Lazy(
            "plasmacloud.cli.lab.check_history:check_history", "Check a history for linearizability."
        ),
    },
    epilog=examples(
        "plasma lab run",
        "plasma lab run leader-kill --target chainfire --target etcd",
        "plasma lab init                # create a target file for your own service",
        "plasma lab list",
    ),
)
def lab() -> None:
    """Test high availability: inject faults into real clusters and record the evidence."""


@lab.command(
    epilog=examples(
        "plasma lab run                                            # the default scenarios",
        "plasma lab run leader-kill --target chainfire --target etcd --trials 50",
        "plasma lab run --preset demo                              # a few minutes",
        "plasma lab run --preset resilience --target chainfire --target etcd",
        "plasma lab run vm-power-cut                               # does a Linux VM survive a power cut?",
        "plasma lab run val13 --trials 20                          # leader election on PostgreSQL",
        "plasma lab run val13x --only partition_leader             # faults that VAL13 does not cover",
        "plasma lab run power-loss --target canary                 # a broken store: must FAIL",
        "plasma lab run storm --minutes 5 --seed 7                 # random faults from a seed",
        "plasma lab run cluster-storm --minutes 10                 # random operations and faults on a cloud",
        "plasma lab run --target target.toml                       # your own service: see plasma lab init",
        "plasma lab run --target target.toml --budget 5m           # run what fits in five minutes",
        "plasma lab run leader-kill --threshold leader-kill.rto_max_ms=500",
        "plasma lab run --baseline plasma-lab/20260101-120000       # show the differences in report.html",
    )
)
@click.argument("scenarios", nargs=-1, metavar="[SCENARIO]...", shell_complete=completion.scenarios)
@option(
    "--target",
    "targets",
    multiple=True,
    metavar="NAME",
    shell_complete=completion.targets,
    help="System under test, or the path of a target file; repeatable. [default: chainfire]",
)
@option("--preset", type=click.Choice(PRESET_NAMES), default="full", help="Test preset.")
@option("--quick", is_flag=True, help="Short for --preset quick.")
@option("--trials", type=click.IntRange(1, 10_000), help="Repetitions of each fault. [default: 20, or the scenario's]")
@option("--budget", metavar="DURATION", help="Run only the scenarios and trials that fit, such as 5m.")
@option("--minutes", type=click.FloatRange(0.1, 24 * 60), help="Duration of storms, soak and vm-store-lost.")
@option("--seed", type=int, help="Seed for all random choices. [default: random]")
@out_option
@option("--nodes", type=int, default=3, help="Number of cluster nodes.")
@option(
    "--rate",
    type=click.IntRange(10, 20_000),
    default=800,
    show_default="800, or the value in the target file",
    help="Total writes per second across all clients.",
)
@option("--clients", type=click.IntRange(1, 5_000), help="Concurrent clients. [default: rate x op-timeout]")
@option(
    "--op-timeout",
    default="250ms",
    show_default="250ms, or the value in the target file",
    help="Client timeout for one write.",
)
@option(
    "--threshold", "thresholds", multiple=True, metavar="SCENARIO.NAME=VALUE", help="Change a threshold; repeatable."
)
@option("--untimed", is_flag=True, help="Judge safety and eventual recovery, but not speed. For busy machines.")
@option(
    "--port-base",
    type=click.IntRange(1024, 65_534),
    metavar="PORT",
    help="val13: use PORT and PORT+1 in place of 18997; val13x: PORT to PORT+3.",
)
@option(
    "--postgres",
    type=EXISTING_FOLDER,
    metavar="DIR",
    help="val13 and val13x: PostgreSQL bin directory. [default: the Python wheel, otherwise the Debian package]",
)
@option(
    "--network",
    type=click.Choice(["namespaces", "proxies"]),
    help="val13x and services: how to partition the network. [default: namespaces, if available]",
)
@option(
    "--only",
    multiple=True,
    metavar="NAME",
    help="val13x, partial-failures: run only this case; cluster-storm: draw only this operation or fault; "
    "cluster-year: run only this part; cluster-ups: only this order; vm-why-slow: only this fault. Repeatable.",
)
@option(
    "--store",
    type=click.Choice(["chainfire", "etcd"]),
    default="chainfire",
    help="vm-*: the cluster store that the VM hosts use.",
)
@option(
    "--released",
    type=click.Path(exists=True, path_type=Path),
    metavar="PATH",
    help="rolling-upgrade: the release to upgrade from, as a `plasma` executable or a source directory. "
    "[default: the previous release from this repository's history] "
    "cluster-storm: the installation to test instead of this one.",
)
@_baseline_options
@option("--live", is_flag=True, help="Serve a live report on localhost during the run.")
@click.pass_context
def run(
    ctx: click.Context,
    /,
    scenarios: tuple[str, ...],
    targets: tuple[str, ...],
    preset: str,
    quick: bool,
    budget: str | None,
    minutes: float | None,
    seed: int | None,
    out: Path | None,
    rate: int,
    op_timeout: str,
    thresholds: tuple[str, ...],
    baseline: Path | None,
    fail_if_slower: bool,
    live: bool,
    untimed: bool,
    **fields: Any,
) -> None:
    """Run SCENARIOs (default: all) and write an evidence directory.

    Exit status: 0 if everything passed, 1 if any scenario failed, was inconclusive or void, or cannot run on this
    machine, 130 after Ctrl-C.
    """
    from plasmacloud.cli.lab.target import require_service
    from plasmacloud.lab.budget import fit, too_slow
    from plasmacloud.lab.engine.coverage import Omission
    from plasmacloud.lab.engine.plan import BUDGETED, PRESETS
    from plasmacloud.lab.engine.run_request import RunRequest
    from plasmacloud.lab.planner import make_plans
    from plasmacloud.lab.report.baseline import read_baseline
    from plasmacloud.lab.untimed import without_time_limits

    if quick and preset not in ("full", "quick"):
        raise click.UsageError("--quick and --preset are mutually exclusive")
    if _given(ctx, "nodes") and any(name.endswith(".toml") for name in targets):
        raise click.UsageError("--nodes applies only to built-in targets; set the node count in the target file")
    timed = {"storm", "soak", "cluster-storm", "cluster-storm-rbd", "vm-disk-storm", "vm-store-lost"}
    if minutes is not None and not timed & {*scenarios}:
        raise click.UsageError("--minutes applies only to storm and soak: plasma lab run storm --minutes 5")
    chosen = "quick" if quick else preset
    request = RunRequest(
        scenarios=scenarios,
        targets=targets,
        preset=BUDGETED if budget is not None and chosen == "full" else PRESETS[chosen],
        seed=random.SystemRandom().randrange(2**31) if seed is None else seed,
        rate_per_s=rate if _given(ctx, "rate") else None,
        op_timeout_ms=max(1, round(parse_duration(op_timeout) * 1000)) if _given(ctx, "op_timeout") else None,
        thresholds=dict(map(_threshold, thresholds)),
        minutes=minutes,
        **fields,
    )
    plans, coverage = make_plans(request)
    if untimed:
        plans = [without_time_limits(plan, request) for plan in plans]
    earlier = read_baseline(baseline) if baseline is not None else None
    _check_baseline(earlier, needed=fail_if_slower)
    ready_s = dict(require_service(name, plans) for name in dict.fromkeys(targets) if name.endswith(".toml"))
    for plan in list(plans):
        problem = too_slow(plan.scenario, ready_s.get(plan.target, 0.0))
        if problem is not None and plan.scenario not in scenarios:
            plans.remove(plan)
            coverage.remarks.append(f"not run on {plan.target}: {plan.scenario}: {problem}")
    if budget is not None:
        named = {f"{plan.target}/{plan.scenario}" for plan in plans if plan.scenario in scenarios}
        plans, too_long = fit(plans, parse_duration(budget), ready_s)
        for name in sorted(named - {f"{plan.target}/{plan.scenario}" for plan in plans}):
            coverage.omitted.append(Omission(name, f"the budget of {budget} leaves it out", "run it without --budget"))
        coverage.remarks.extend(too_long)
        if not plans:
            raise ConfigError(f"no scenario fits in a budget of {budget}", hint="allow at least 30s for one scenario")
    for omission in coverage.omitted:
        errors.say(f"the run cannot pass without {omission.name}: {omission.cause}")
    for remark in coverage.remarks:
        errors.say(remark)
    root = evidence_directory(out)
    if live:
        from plasmacloud.lab.report.live_page import start_live_page

        click.echo(f"live      {start_live_page(root)}")
    run_and_exit(ctx, plans, root, request.seed, earlier, fail_if_slower=fail_if_slower, coverage=coverage)


def evidence_directory(named: Path | None) -> Path:
    """Create and return an empty evidence directory: ``named``, or by default one named after the current time."""
    from plasmacloud.lab.runner import prepare_directory

    root = named if named is not None else Path("plasma-lab") / datetime.now().strftime("%Y%m%d-%H%M%S")
    prepare_directory(root)
    return root


def run_and_exit(
    ctx: click.Context,
    plans: "Sequence[ScenarioPlan]",
    root: Path,
    seed: int,
    earlier: "Baseline | None" = None,
    *,
    fail_if_slower: bool = False,
    coverage: "Coverage | None" = None,
    external: "ExternalRun | None" = None,
) -> NoReturn:
    """Run the plans, print the summary and exit with the verdict's status. ``earlier`` is the baseline, if any."""
    from rich.text import Text

    from plasmacloud.lab.live_display import display_for
    from plasmacloud.lab.report.baseline import keep_baseline
    from plasmacloud.lab.report.tables import render_summary
    from plasmacloud.lab.runner import run_plans

    if earlier is not None:
        keep_baseline(root, earlier)
    console = lab_console()
    outcome = run_plans(plans, root, seed, display_for(console), coverage, external)
    report = outcome.report
    console.print(render_summary(report.run, report.verdict, report.interrupted, report.not_run, report.results))
    slower = earlier is not None and _print_comparison(console, report, earlier)
    console.print(Text(f"page      {root}/report.html", style="bold"), soft_wrap=True)
    console.print(Text(f"evidence  {root}/   check again: plasma lab report {root}", style="bold"), soft_wrap=True)
    console.print(f"manifest  sha256 {outcome.manifest_sha256}", style="dim", soft_wrap=True)
    ctx.exit(_exit_code(report, too_slow=slower and fail_if_slower))


@lab.command(name="list", epilog=examples("plasma lab list", "plasma lab list -o json | jq -r '.scenarios[].name'"))
@cluster_command
def list_(settings: Settings) -> None:
    """List the scenarios with their thresholds, and the available targets."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    from plasmacloud.lab.registry.scenarios import SCENARIOS
    from plasmacloud.lab.registry.suites import SUITES
    from plasmacloud.lab.registry.targets import TARGET_NAMES, find_target

    every: list[Scenario | Suite] = [*SCENARIOS.values(), *SUITES.values()]
    if settings.output != "table":
        emit(_listed(every), settings.output)
        return
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for name in ("scenario", "trials", "what must hold", "thresholds"):
        table.add_column(name, no_wrap=name == "scenario")
    for scenario in every:
        limits = "\n".join(f"{name}={value:g}" for name, value in scenario.thresholds.items())
        table.add_row(scenario.name, str(scenario.default_trials), scenario.must_hold, limits)
    targets = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for name in ("target", "description", "available"):
        targets.add_column(name)
    for target in map(find_target, TARGET_NAMES):
        targets.add_row(target.name, target.describe, Text(target.missing() or "yes"))
    for name in dict.fromkeys(suite.target for suite in SUITES.values()):
        own = [suite for suite in SUITES.values() if suite.target == name]
        only = ", ".join(suite.name for suite in own)
        targets.add_row(name, f"{own[0].target_is}, for {only} only", Text(own[0].missing() or "yes"))
    console = lab_console()
    console.print(table)
    console.print(targets)


def _listed(every: "Sequence[Scenario | Suite]") -> dict[str, Any]:
    """Return the scenarios and targets as plain values for structured output."""
    from plasmacloud.lab.registry.targets import TARGET_NAMES, find_target

    return {
        "scenarios": [
            {
                "name": each.name,
                "default_trials": each.default_trials,
                "must_hold": each.must_hold,
                "thresholds": dict(each.thresholds),
            }
            for each in every
        ],
        "targets": [
            {"name": target.name, "what": target.describe, "missing": target.missing()}
            for target in map(find_target, TARGET_NAMES)
        ],
    }


@lab.command(
    epilog=examples(
        "plasma lab report plasma-lab/20260101-120000",
        "plasma lab report plasma-lab/NEW --baseline plasma-lab/OLD --html compared.html",
        "plasma lab report plasma-lab/20260101-120000 --svg outages.svg",
    )
)
@click.argument("directory", type=EXISTING_FOLDER)
@_baseline_options
@option("--html", type=FILE, help="Write the HTML report to this file.")
@option("--svg", type=FILE, help="Write an outage chart to this file.")
@click.pass_context
def report(
    ctx: click.Context,
    directory: Path,
    baseline: Path | None,
    fail_if_slower: bool,
    html: Path | None,
    svg: Path | None,
) -> None:
    """Re-evaluate the evidence in DIRECTORY, using only its files.

    Verifies the manifest, recomputes every check and prints any difference from the stored report. The exit status is 0
    only if the evidence is intact and everything passed.
    """
    from rich.text import Text

    from plasmacloud.lab.engine.evidence import manifest_sha256
    from plasmacloud.lab.report.baseline import kept_baseline, read_baseline
    from plasmacloud.lab.report.report import recheck, report_figure, report_page
    from plasmacloud.lab.report.tables import environment, render_summary

    for path in (html, svg):
        _check_outside(path, directory)
    earlier = read_baseline(baseline) if baseline is not None else kept_baseline(directory)
    _check_baseline(earlier, needed=fail_if_slower)
    again = recheck(directory)
    found = again.report
    console = lab_console()
    console.print(*environment(found.run), sep="\n", soft_wrap=True)
    console.print(render_summary(found.run, found.verdict, found.interrupted, found.not_run, found.results))
    slower = earlier is not None and _print_comparison(console, found, earlier)
    if html is not None:
        write_page(html, report_page(directory, found, earlier))
    if svg is not None:
        write_page(svg, report_figure(directory, found))
    console.print(f"manifest  sha256 {manifest_sha256(directory)}", style="dim", soft_wrap=True)
    if again.altered:
        console.print("DO NOT TRUST THIS: the evidence files have been modified", style="bold red", soft_wrap=True)
        for problem in again.altered:
            console.print(Text(f"  {problem}"), soft_wrap=True)
    if again.contradiction:
        console.print("the stored report does not match the evidence", style="bold red", soft_wrap=True)
        console.print(Text(f"  {again.contradiction}"), soft_wrap=True)
        console.print(Text(f"  the report was written by commit {found.run.commit}"), soft_wrap=True)
    if not again.intact:
        ctx.exit(ExitCode.FAILED)
    console.print("the evidence is intact, and re-evaluating it gives the same report", style="green")
    ctx.exit(_exit_code(found, too_slow=slower and fail_if_slower))


def _print_comparison(console: "Console", report: "Report", earlier: "Baseline") -> bool:
    """Print the comparison with the baseline, and return whether any failover has become slower."""
    from plasmacloud.lab.report.comparison import compare, slower_failovers
    from plasmacloud.lab.report.tables import render_comparison

    comparison = compare(earlier.results, report.results, earlier.run, report.run)
    console.print(render_comparison(comparison, earlier.described), soft_wrap=True)
    slower = slower_failovers(comparison, report.results)
    if slower:
        said = f"SLOWER    {', '.join(slower)}: with --fail-if-slower the exit status is 1"
        console.print(said, style="bold red", markup=False, soft_wrap=True)
    return bool(slower)


def _check_baseline(earlier: "Baseline | None", *, needed: bool) -> None:
    if needed and earlier is None:
        raise click.UsageError("--fail-if-slower needs --baseline, the evidence of an earlier run")


def _check_outside(path: Path | None, directory: Path) -> None:
    if path is not None and path.resolve().is_relative_to(directory.resolve()):
        raise ConfigError(f"{path} is inside the evidence directory {directory}", hint="choose a path outside it")


def _exit_code(report: "Report", *, too_slow: bool) -> int:
    from plasmacloud.verify.checks import Verdict

    if report.interrupted or report.not_run:
        return ExitCode.INTERRUPTED
    return ExitCode.OK if report.verdict is Verdict.PASS and not too_slow else ExitCode.FAILED


def _given(ctx: click.Context, name: str) -> bool:
    """Return whether the user set the option. If not, the target's default applies."""
    return ctx.get_parameter_source(name) is not ParameterSource.DEFAULT


def _threshold(text: str) -> tuple[str, float]:
    name, equals, value = text.partition("=")
    try:
        return name, float(value)
    except ValueError:
        what = f"{value!r} is not a number" if equals else "the value is missing"
        raise ConfigError(f"--threshold {text}: {what}", hint="write SCENARIO.NAME=VALUE") from None


def lab_console() -> "Console":
    from rich.console import Console

    console = Console(no_color=not errors.color_enabled(), highlight=False)
    if not console.is_terminal:
        console = Console(no_color=True, highlight=False, width=110)
    return console
