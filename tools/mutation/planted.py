"""Plant each bug of tests/mutation/planted.toml in a copy of the sources, and expect the simulator to find it.

The search is that of `plasma sim cloud --seeds 1..`, on one core. A failure counts only if it is not a
known one, and if the same seed passes without the bug.

Exit status: 0 if every bug is found, 1 otherwise.
"""

import argparse
import contextlib
import itertools
import os
import shutil
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from unittest import mock

from tools.long_command import ROOT, interrupt_on_signals

from plasmacloud.sim.cloud.search.plan import plan_of_seed
from plasmacloud.sim.cloud.search.workers import Run, workers

BUGS = tomllib.loads((ROOT / "tests" / "mutation" / "planted.toml").read_text())


@contextlib.contextmanager
def planted(bug: Mapping[str, str]) -> Iterator[Run]:
    """Yield a function that runs a plan on sources with this bug."""
    with tempfile.TemporaryDirectory() as copy:
        package = shutil.copytree(ROOT / "src" / "plasmacloud", Path(copy, "plasmacloud"))
        file = package / bug["file"]
        if (source := file.read_text()).count(bug["correct"]) != 1:
            raise SystemExit(f"{bug['file']} must contain {bug['correct']!r} exactly once; update planted.toml")
        file.write_text(source.replace(bug["correct"], bug["wrong"]))
        with mock.patch.dict(os.environ, PYTHONPATH=copy), workers() as run:
            yield run


def search(name: str, run_correct: Run, first_seed: int, limit_s: float) -> bool:
    """Report and return whether a bug is found within this much CPU time."""
    seeds, runs, cpu_s = itertools.count(first_seed), 0, 0.0
    with planted(BUGS[name]) as run:
        while cpu_s < limit_s:
            outcome = run(plan := plan_of_seed(BUGS[name].get("profile", "disks"), next(seeds)))
            runs, cpu_s = runs + 1, cpu_s + outcome.cpu_s
            if outcome.rule and not outcome.known:
                if not (control := run_correct(plan)).rule:
                    print(f"found {name} in {runs} runs, {cpu_s:.0f} CPU s; seed {plan.seed} breaks {outcome.text}")
                    return True
                print(f"seed {plan.seed} also fails without a planted bug: {control.known or control.text}")
    print(f"SURVIVED: {name}, for {runs} runs")
    return False


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tools.mutation.planted", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("bugs", nargs="*", metavar="BUG", default=list(BUGS), help="\n".join(BUGS))
    parser.add_argument("--minutes", type=float, default=10.0, help="the CPU time for each bug (default: 10)")
    parser.add_argument("--first-seed", type=int, default=1, help="the seed to begin with (default: 1)")
    given = parser.parse_args()
    if unknown := set(given.bugs) - BUGS.keys():
        parser.error(f"there is no bug {min(unknown)!r}; see --help")
    interrupt_on_signals()
    with workers() as run_correct:
        survivors = [name for name in given.bugs if not search(name, run_correct, given.first_seed, 60 * given.minutes)]
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
