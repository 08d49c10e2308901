"""Plant the bugs of tests/mutation/planted.toml, and expect the simulator to find each with its ordinary seeds.

All bugs of a profile share one search on one core. Each seed runs without a bug, and forks when one would first take
effect, so a bug is simulated only where it can matter. A failure counts only if it is not a known one, and if the seed
passes without the bug. The CPU time of a bug is what a search for it alone would have needed.

A bug that the list marks as missed is searched for only if it is named.

Exit status: 0 if every bug of the search is found and no seed fails without one, 1 otherwise.
"""

import argparse
import asyncio
import contextlib
import ctypes
import gc
import itertools
import os
import signal
import sys
import tempfile
import time
import tomllib
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from tools.long_command import ROOT
from tools.mutation.planting import Bug, plant

BUGS = ROOT / "tests" / "mutation" / "planted.toml"
_ENVIRONMENT = {"PYTHONHASHSEED": "0", "PLASMA_COMPILED": "0"}
_HANG_S = 150.0
"""A bug counts as found if it keeps a run busy for this much CPU time. Long runs need half of that."""
_fork = ctypes.PyDLL(None).fork  # Python's hooks for a fork would change the schedule of the run.
_waitpid = os.waitpid


class Result(NamedTuple):
    bug: str
    failure: str
    is_known: bool
    cpu_s: float


class Branches:
    """Runs a seed in a child process, and continues it in a grandchild for each bug that takes effect."""

    def __init__(self) -> None:
        self.active = ""
        self._waiting: set[str] = set()
        self._inherited_s = 0.0

    def is_planted(self, bug: str) -> bool:
        if bug in self._waiting:
            self._waiting.remove(bug)
            loop, self._inherited_s = asyncio.events._get_running_loop(), time.process_time()
            if child := _fork():
                _waitpid(child, 0)
            else:
                self.active, self._waiting = bug, set()
                asyncio.events._set_running_loop(loop)  # asyncio has noted the parent's PID.
                signal.setitimer(signal.ITIMER_VIRTUAL, _HANG_S, 0.1)  # This is the timer of the run's watchdog.
        return bug == self.active

    def with_model_bugs(self, decide: Callable[..., object], names: Collection[str]) -> Callable[..., object]:
        """Return the decision of a storage server, with these bugs of the replication model behind their switches."""
        from plasmacloud.sim.vms import pool_mutants

        def decide_with_bugs(*inputs: Any) -> object:
            step = decide(*inputs)
            for name in names:
                is_open = name == self.active or name in self._waiting
                if is_open and (wrong := getattr(pool_mutants, name)(*inputs)) != step and self.is_planted(name):
                    return wrong
            return step

        return decide_with_bugs

    def run(self, profile: str, seed: int, bugs: Collection[str]) -> dict[str, Result]:
        """Return the results of the bugs that have taken effect, and under an empty name that of the correct code."""
        from plasmacloud.sim.cloud.search.plan import plan_of_seed
        from plasmacloud.sim.cloud.search.run import run_plan

        with tempfile.TemporaryFile(buffering=0) as results:
            if not (child := os.fork()):
                try:
                    self._waiting = set(bugs)
                    outcome = run_plan(plan_of_seed(profile, seed))
                    cpu_s = time.process_time() + self._inherited_s * bool(self.active)
                    results.write(msgspec.json.encode(Result(self.active, outcome.text, bool(outcome.known), cpu_s)))
                    results.write(b"\n")
                except Exception:  # noqa: BLE001 - the parent notices that the result is missing
                    traceback.print_exc()
                finally:
                    os._exit(0)
            os.waitpid(child, 0)
            results.seek(0)
            return {it.bug: it for it in msgspec.json.Decoder(Result).decode_lines(results.read())}


def search(branches: Branches, profile: str, bugs: list[str], seeds: Iterator[int], limit_s: float) -> bool:
    """Report each bug as found or missed, and return whether all are found and the correct code passes."""
    cpu_s, effects, runs, has_passed = dict.fromkeys(bugs, 0.0), Counter[str](), 0, True
    while cpu_s:
        results = branches.run(profile, seed := next(seeds), cpu_s)
        correct, runs = results[""], runs + 1
        effects.update(results.keys())
        if correct.failure and not correct.is_known:
            print(f"{profile} seed {seed} FAILS without a planted bug: {correct.failure}")
            has_passed = False
        for bug in list(cpu_s):
            result = results.get(bug, correct)
            cpu_s[bug] += result.cpu_s
            effort = f"{cpu_s[bug]:.0f} CPU s; it took effect in {effects[bug]} of {runs} runs"
            if result.failure and not (result.is_known or correct.failure):
                print(f"found {bug} in {effort}; {profile} seed {seed} breaks {result.failure.splitlines()[0]}")
            elif cpu_s[bug] >= limit_s:
                print(f"MISSED {bug} in {effort}")
                has_passed = False
            else:
                continue
            del cpu_s[bug]
    return has_passed


def read_bugs(path: Path) -> dict[str, Bug]:
    return {name: Bug(**fields) for name, fields in tomllib.loads(path.read_text()).items()}


def select(bugs: Mapping[str, Bug], names: Collection[str]) -> dict[str, Bug]:
    """Return the named bugs, and those of the named profiles that are not marked as missed. No name means all."""
    return {
        name: bug
        for name, bug in bugs.items()
        if name in names or (not bug.missed and (bug.profile in names or not names))
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tools.mutation.planted", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="a bug or a profile (default: all profiles)")
    parser.add_argument("--bugs", type=Path, default=BUGS, metavar="FILE", help="another list of bugs")
    parser.add_argument("--minutes", type=float, default=5.0, help="the CPU time for each bug (default: 5)")
    parser.add_argument("--first-seed", type=int, default=1, help="the seed to begin with (default: 1)")
    given = parser.parse_args()
    if not _ENVIRONMENT.items() <= os.environ.items():
        os.execve(sys.executable, sys.orig_argv, os.environ | _ENVIRONMENT)
    bugs = read_bugs(given.bugs)
    if unknown := set(given.names) - bugs.keys() - {bug.profile for bug in bugs.values()}:
        parser.error(f"{given.bugs} has no bug or profile {min(unknown)!r}")
    bugs = select(bugs, given.names)
    plant(bugs, (branches := Branches()).is_planted)

    import plasmacloud.sim.cloud.search.run  # noqa: F401 - the runs share these imports
    from plasmacloud.vmc.storage.builtin.server import server

    of_model = [name for name, bug in bugs.items() if not bug.file]
    vars(server)["next_step"] = branches.with_model_bugs(vars(server)["next_step"], of_model)
    gc.disable()  # After a run, no finalizer of a simulated object may see the real operating system.
    gc.freeze()
    has_passed = True
    for profile in dict.fromkeys(bug.profile for bug in bugs.values()):
        names = [name for name, bug in bugs.items() if bug.profile == profile]
        has_passed &= search(branches, profile, names, itertools.count(given.first_seed), 60 * given.minutes)
    return 0 if has_passed else 1


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        sys.exit(main())
    sys.exit(130)
