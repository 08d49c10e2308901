"""`plasma sim cloud`: run the real VM plane under seeds, and report, replay and reduce its failures."""

import os
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ExitCode, PlasmaError, reported_as
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.lab.sim import REPORT_EVERY_S, SEEDS

if TYPE_CHECKING:
    from plasmacloud.sim.cloud.search.campaign import Campaign
    from plasmacloud.sim.cloud.search.plan import Plan
    from plasmacloud.sim.cloud.search.run import Outcome


@click.command(
    epilog=examples(
        "plasma sim cloud                                   # fresh seeds for one minute",
        "plasma sim cloud --profile disks --seeds 1..100",
        "plasma sim cloud --profile hosts --seed 4711 --log",
        "plasma sim cloud --profile hosts --seed 4711 --shrink",
        "plasma sim cloud --case sim-hosts-4711.json",
    )
)
@option(
    "--profile",
    type=click.Choice(["disks", "drives", "backups", "restores", "hosts", "network", "sites", "ups"]),
    help="Simulate only this profile. [default: all]",
)
@option("--seed", type=click.IntRange(0), help="Run this single seed, and print its steps and trace hash.")
@option("--seeds", type=SEEDS, help="Run this inclusive range of seeds.")
@option("--case", "case_file", type=click.Path(path_type=Path), help="Replay a case file written by --shrink.")
@option(
    "--minutes", type=click.FloatRange(0, min_open=True), help="Time limit in minutes. [default: 1; none with --seeds]"
)
@option("--jobs", type=click.IntRange(1, 1024), help="Number of worker processes. [default: number of CPUs]")
@option("--keep-going", is_flag=True, help="Continue with the remaining seeds after a failure.")
@option("--shrink", is_flag=True, help="Reduce the first failure to fewer steps and write a case file.")
@option("--unreached", is_flag=True, help="After a search, list the functions that no run has reached.")
@option("--log", "shows_log", is_flag=True, help="With --seed or --case, print the log of all simulated processes.")
@click.pass_context
def cloud(
    ctx: click.Context,
    profile: str | None,
    seed: int | None,
    seeds: range | None,
    case_file: Path | None,
    minutes: float | None,
    jobs: int | None,
    keep_going: bool,
    shrink: bool,
    shows_log: bool,
    unreached: bool = False,
) -> None:
    """Run the real storage servers, VM hosts and controller on simulated machines.

    The seed determines the faults, the operators' commands, all delays and the order of threads. The profile `disks`
    runs only storage servers, `drives` gives them several drives, and `backups` backs up and restores their VM.
    `restores` restores it live.
    `hosts` runs a whole cluster, `network` concentrates on its cables and switch, and `ups` on stopping its machines.
    `sites` runs two clusters that replicate a VM.

    The exit status is 1 if a rule was violated. A known failure counts only with --seed or --case.
    """
    from plasmacloud.sim.cloud.search.campaign import Campaign
    from plasmacloud.sim.cloud.search.plan import PROFILES, plan_of_seed, read_plan

    if sum(given is not None for given in (seed, seeds, case_file)) > 1:
        raise click.UsageError("--seed, --seeds and --case are mutually exclusive")
    profiles = [profile] if profile else list(PROFILES)
    if case_file is not None:
        failures = _replay([read_plan(case_file)], case_file, shows_log)
    elif seed is not None:
        failures = _replay([plan_of_seed(name, seed) for name in profiles], None, shows_log)
    elif shows_log:
        raise click.UsageError("--log requires --seed or --case")
    else:
        campaign = Campaign(profiles)
        if seeds is None:
            plans, minutes = campaign.steered_plans(int.from_bytes(os.urandom(5))), minutes or 1.0
        else:
            plans = (plan_of_seed(name, each) for each in seeds for name in profiles)
        try:
            _search(campaign, plans, jobs or os.cpu_count() or 1, minutes, keep_going)
        finally:
            _report(campaign, lists_unreached=unreached)
        failures = campaign.failures
    if failures:
        if shrink:
            _shrink(failures[0])
        ctx.exit(ExitCode.FAILED)


def _replay(plans: "list[Plan]", case_file: Path | None, shows_log: bool) -> "list[Outcome]":
    from plasmacloud.sim.cloud.search.workers import workers

    with workers(shows_log=shows_log) as run:
        outcomes = list(map(run, plans))
    for outcome in outcomes:
        _describe(outcome, case_file)
    return [outcome for outcome in outcomes if outcome.rule]


def _search(campaign: "Campaign", plans: "Iterator[Plan]", jobs: int, minutes: float | None, keep_going: bool) -> None:
    from concurrent.futures import ThreadPoolExecutor

    from plasmacloud.sim.campaign import run_all
    from plasmacloud.sim.cloud.search.workers import workers

    began_s = reported_s = time.monotonic()

    def on_outcome(outcome: "Outcome") -> bool:
        campaign.add(outcome)
        if outcome.rule and not outcome.known:
            _describe(outcome, None)
        return keep_going or not campaign.failures

    def on_idle() -> bool:
        nonlocal reported_s
        if (now_s := time.monotonic()) >= reported_s + REPORT_EVERY_S:
            reported_s, runs = now_s, sum(totals.runs for totals in campaign.totals.values())
            errors.say(f"{now_s - began_s:6.0f} s  {runs} runs, {len(campaign.failures)} failures")
        return minutes is None or now_s < began_s + 60 * minutes

    with ThreadPoolExecutor(jobs) as executor, workers(jobs, covers=True) as run:
        run_all(run, plans, executor, jobs, on_outcome=on_outcome, on_idle=on_idle)


def _report(campaign: "Campaign", *, lists_unreached: bool) -> None:
    from plasmacloud.sim.cloud.search.coverage import COMPONENTS

    for profile, totals in campaign.totals.items():
        click.echo(
            f"{profile}: {totals.runs} runs, {totals.simulated_s / 3600:.2f} simulated hours, "
            f"{totals.hours_per_cpu_minute:.2f} simulated hours per CPU minute"
        )
        for state, runs in totals.states.most_common():
            click.echo(f"  {runs:6}  {state}")
    for component in COMPONENTS:
        share, unreached = campaign.coverage.share(component), campaign.coverage.unreached(component)
        count = sum(map(len, unreached.values()))
        click.echo(f"{component}: {share:.0%} of the statements reached, {count} functions not reached")
        for file, names in unreached.items() if lists_unreached else ():
            click.echo(f"  {file}: {', '.join(names)}")
    for name, plans in campaign.known.items():
        click.echo(f"known failure {name}: {len(plans)} runs, such as {_options(plans[0], None)}")
    click.echo(f"new failures: {len(campaign.failures)}")


def _options(plan: "Plan", case_file: Path | None) -> str:
    return f"--case {shlex.quote(str(case_file))}" if case_file else f"--profile {plan.profile} --seed {plan.seed}"


def _describe(outcome: "Outcome", case_file: Path | None) -> None:
    plan, verdict = outcome.plan, "FAILED" if outcome.rule else "passed"
    click.echo(f"{verdict}: {plan.profile} seed {plan.seed}, {outcome.simulated_s:.3f} s, trace hash {outcome.digest}")
    for line in outcome.steps:
        click.echo(line)
    if outcome.known:
        click.echo(f"known failure: {outcome.known}")
    if outcome.rule:
        click.echo(f"rule {outcome.text}\nreplay: plasma sim cloud {_options(plan, case_file)} --log\n")


def _shrink(failure: "Outcome") -> None:
    from plasmacloud.sim.cloud.search.campaign import reduce
    from plasmacloud.sim.cloud.search.workers import workers

    errors.say(f"reducing the {len(failure.plan.steps)} steps")
    with workers() as run:
        shortest = reduce(failure, run)
    path = Path(f"sim-{failure.plan.profile}-{failure.plan.seed}.json")
    _describe(shortest, path)
    with reported_as(PlasmaError, f"cannot write {path}"):
        path.write_bytes(shortest.plan.encode())
