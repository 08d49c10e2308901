"""`plasma sim`: run simulated clusters, report invariant violations and shrink failing cases."""

import itertools
import os
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.param_type import Parsed

if TYPE_CHECKING:
    from plasmacloud.sim.campaign import Totals
    from plasmacloud.sim.case import Case
    from plasmacloud.sim.simulation import SimulationOutcome

REPORT_EVERY_S = 10.0
_LAST_WORDS = 40


@click.group(
    cls=LazyGroup,
    lazy={"cloud": Lazy("plasmacloud.cli.lab.sim_cloud:cloud", "Run the real VM plane on simulated machines.")},
    epilog=examples("plasma sim cloud", "plasma sim run --minutes 5", "plasma sim run --seed 4711 --shrink"),
)
def sim() -> None:
    """Run whole clusters in one process under virtual time and check their invariants."""


def _parse_seeds(text: str) -> range:
    """Parse an inclusive range of seeds, written ``A..B``."""
    first, dots, last = text.partition("..")
    if not (dots and first.isdigit() and last.isdigit() and int(first) <= int(last)):
        raise ConfigError(f"{text!r} is not a range of seeds; use A..B, for example 1..1000")
    return range(int(first), int(last) + 1)


SEEDS = Parsed("A..B", _parse_seeds)


@sim.command(
    epilog=examples(
        "plasma sim run                              # random seeds for one minute on all CPUs",
        "plasma sim run --seeds 1..500 --jobs 8",
        "plasma sim run --seed 4711                  # one run; prints its trace hash",
        "plasma sim run --seed 4711 --shrink         # also reduce a failure to the fewest faults",
        "plasma sim run --case failure.json",
        "plasma sim run --minutes 60 --dask tcp://scheduler:8786",
    )
)
@option("--seed", type=click.IntRange(0), help="Run this single seed.")
@option("--seeds", type=SEEDS, help="Run this inclusive range of seeds.")
@option("--case", "case_file", type=click.Path(path_type=Path), help="Replay a case file written by --shrink.")
@option(
    "--minutes", type=click.FloatRange(0, min_open=True), help="Time limit in minutes. [default: 1; none with --seeds]"
)
@option("--jobs", type=click.IntRange(1, 1024), help="Number of worker processes. [default: number of CPUs]")
@option("--dask", metavar="ADDRESS", default="", help="Run on the workers of this Dask scheduler.")
@option("--keep-going", is_flag=True, help="Continue with the remaining seeds after a failure.")
@option("--shrink", is_flag=True, help="Reduce a failure to fewer faults and write a case file.")
@click.pass_context
def run(
    ctx: click.Context,
    seed: int | None,
    seeds: range | None,
    case_file: Path | None,
    minutes: float | None,
    jobs: int | None,
    dask: str,
    keep_going: bool,
    shrink: bool,
) -> None:
    """Simulate a ChainFire cluster for each seed.

    The seed determines the cluster size, timings, clients and faults. The exit status is 0 if all rules held, 1 if a
    rule was violated, and 130 after Ctrl-C.
    """
    from plasmacloud.base.logging import silence_logging
    from plasmacloud.sim.campaign import Totals, run_case
    from plasmacloud.sim.case import case_of_seed, read_case

    if sum(given is not None for given in (seed, seeds, case_file)) > 1:
        raise click.UsageError("--seed, --seeds and --case are mutually exclusive")
    silence_logging()
    totals = Totals()
    if seed is not None or case_file is not None:
        case = case_of_seed(seed) if seed is not None else read_case(case_file or Path())
        click.echo(case.options.describe())
        totals.add(run_case(case))
    else:
        given = iter(seeds) if seeds is not None else itertools.count(int.from_bytes(os.urandom(6), "big"))
        limit_s = 60 * (minutes or 1.0) if seeds is None else None if minutes is None else 60 * minutes
        _run_many(given, totals, jobs or os.cpu_count() or 1, dask, limit_s, keep_going)
    _report(totals)
    for outcome in totals.failures:
        _report_failure(outcome, case_file)
    if shrink and totals.failures:
        first = totals.failures[0]
        _shrink(read_case(case_file) if case_file is not None else case_of_seed(first.seed), first)
    if totals.failures:
        ctx.exit(ExitCode.FAILED)


def _run_many(
    seeds: Iterator[int], totals: "Totals", jobs: int, dask: str, limit_s: float | None, keep_going: bool
) -> None:
    from plasmacloud.sim.campaign import processors, run_seeds

    began = reported = time.monotonic()

    def on_outcome(outcome: "SimulationOutcome") -> bool:
        totals.add(outcome)
        return keep_going or not outcome.failed

    def on_idle() -> bool:
        nonlocal reported
        now = time.monotonic()
        if now - reported >= REPORT_EVERY_S:
            reported = now
            errors.say(_progress(totals, now - began))
        return limit_s is None or now - began < limit_s

    with processors(jobs, dask) as (executor, count):
        run_seeds(seeds, executor, count, on_outcome=on_outcome, on_idle=on_idle)
    errors.say(_progress(totals, time.monotonic() - began))


def _progress(totals: "Totals", seconds: float) -> str:
    return (
        f"{seconds:6.0f} s  {totals.runs} runs, {totals.simulated_s / 3600:.2f} simulated hours, "
        f"{totals.steps:,} steps, {totals.elections:,} elections, {totals.commits:,} commits, "
        f"{len(totals.failures)} failures"
    )


def _report(totals: "Totals") -> None:
    from plasmacloud.sim.options import FaultKind

    click.echo(
        f"{totals.runs} runs, {totals.simulated_s / 3600:.3f} simulated hours, {totals.steps:,} steps, "
        f"{totals.elections:,} elections, {totals.commits:,} commits, {totals.answered:,} requests answered"
    )
    kinds = {kind.value for kind in FaultKind}
    for title, wanted in (("faults", True), ("also", False)):
        found = [f"{name} {count:,}" for name, count in sorted(totals.counts.items()) if (name in kinds) is wanted]
        click.echo(f"{title}: {', '.join(found) or 'none'}")
    if totals.undecided:
        click.echo(f"undecided: the linearizability checker reached its step limit on {totals.undecided} keys")
    seeds = f"seed {min(totals.digests)}" if totals.runs == 1 else f"{totals.runs} seeds"
    if totals.runs:
        click.echo(f"trace hash {next(iter(totals.digests.values())) if totals.runs == 1 else totals.digest} ({seeds})")


def _report_failure(outcome: "SimulationOutcome", case_file: Path | None) -> None:
    click.echo(f"\nFAILED: seed {outcome.seed}, at {outcome.simulated_s:.6f} s")
    click.echo(f"rule: {outcome.rule}\n{outcome.text}")
    click.echo("last events:")
    for line in outcome.last_words[-_LAST_WORDS:]:
        click.echo(f"  {line}")
    if outcome.counterexample:
        path = Path(f"sim-{outcome.seed}.html")
        path.write_text(outcome.timeline)
        click.echo(f"{outcome.counterexample}\ntimeline: {path}")
    what = f"--seed {outcome.seed}" if case_file is None else f"--case {shlex.quote(str(case_file))}"
    click.echo(f"replay: plasma sim run {what}\nshrink: plasma sim run {what} --shrink")


def _shrink(case: "Case", outcome: "SimulationOutcome") -> None:
    from plasmacloud.sim.campaign import run_case
    from plasmacloud.sim.shrink import shrink

    errors.say(f"shrinking the failing schedule of {len(case.faults)} faults")
    shrunk = shrink(case, outcome, run_case)
    path = Path(f"sim-{outcome.seed}.json")
    path.write_bytes(shrunk.case.encode())
    click.echo(f"\n{len(shrunk.case.faults)} of {len(case.faults)} faults reproduce the failure ({shrunk.runs} runs):")
    for fault in shrunk.case.faults:
        click.echo(f"  {fault.describe()}")
    click.echo(f"replay: plasma sim run --case {shlex.quote(str(path))}")


@sim.command(epilog=examples("plasma sim regions --seeds 1..1000"))
@option("--seeds", type=SEEDS, default="1..100", help="Range of seeds to run.")
def regions(seeds: range) -> None:
    """Simulate FlareDB's Raft groups under crashes, partitions and replica moves.

    The exit status is 1 if a rule was violated.
    """
    from collections import Counter

    from plasmacloud.sim.regions import RegionSimulation

    counts = Counter[str]()
    for seed in seeds:
        simulation = RegionSimulation(seed)
        try:
            simulation.run()
        except Exception as error:  # a failed assertion in the code under test is a violation too
            raise PlasmaError(f"seed {seed}: {error!r}", hint=f"plasma sim regions --seeds {seed}..{seed}") from error
        counts += simulation.counts
    click.echo(f"all rules hold in {len(seeds)} runs: {', '.join(f'{n} {what}' for what, n in counts.most_common())}")


@sim.command(epilog=examples("plasma sim vms --seeds 1..10000", "plasma sim vms --mutant uses-generation-again"))
@option("--seeds", type=SEEDS, default="1..1000", help="Range of seeds to run.")
@option("--mutant", default="", metavar="NAME", help="Inject this deliberate bug; `list` prints the names.")
def vms(seeds: range, mutant: str) -> None:
    """Simulate VM failover, migration, placement repair and disk replication under crashes and delays.

    The exit status is 1 if a rule was violated.
    """
    from plasmacloud.sim.vms.walks import MUTANTS, walks

    if mutant == "list":
        click.echo("\n".join(MUTANTS))
        return
    if mutant and mutant not in MUTANTS:
        raise click.BadParameter(f"unknown mutant; choose from {', '.join(MUTANTS)}", param_hint="--mutant")
    steps = 0
    for seed in seeds:
        for walk in walks(seed, mutant):
            steps += len(walk.steps)
            if walk.problem:
                click.echo("\n".join(walk.steps))
                again = f"plasma sim vms --seeds {seed}..{seed}" + f" --mutant {mutant}" * bool(mutant)
                raise PlasmaError(f"seed {seed}: {walk.problem}", hint=again)
    click.echo(f"one writer per generation and no lost writes in {len(seeds)} runs ({steps} steps)")
