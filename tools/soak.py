"""Look for rare failures with fresh seeds for as long as you ask. Run: ./dev soak

Every stage is a longer repetition of a check in CI or in `./dev release-check`. The stages take turns until the time is
over or one of them fails. Each prints the command that repeats it. The evidence of a storm is kept only if the storm
fails or is interrupted. Ctrl-C stops the current stage and all its processes.
The stage `scenarios` runs only if you name it, or ask for at least six hours.

Exit status: 0 if nothing was found, 1 if a stage failed, 130 after Ctrl-C.
"""

import argparse
import contextlib
import itertools
import os
import random
import shlex
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.long_command import ROOT, interrupt_on_signals, run
from tools.release_steps import COVERED

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.units import parse_duration

PLASMA = (sys.executable, "-m", "plasmacloud")
LONGEST_TURN_S = 600.0
SHORTEST_TURN_S = 6.0  # the shortest storm that the lab accepts
_WITH_SCENARIOS_S = 6 * 3600.0


@dataclass(frozen=True)
class Turn:
    """One run of a stage: about how long it may take, its seed, and the directory for its evidence."""

    seconds: float
    seed: int
    out: Path

    @property
    def minutes(self) -> str:
        return f"--minutes={self.seconds / 60:.2f}"

    def seeds(self, per_second: float) -> str:
        """Return the option for about as many seeds as fit into this turn."""
        return f"--seeds={self.seed}..{self.seed + int(self.seconds * per_second)}"


@dataclass(frozen=True)
class Stage:
    """One kind of search. ``overrun_s`` is how much longer than three times its share a turn may take."""

    description: str
    command: Callable[[Turn], Sequence[str]]
    overrun_s: float = 900.0


def _storm(turn: Turn, *options: str, scenario: str = "storm") -> Sequence[str]:
    return (*PLASMA, "lab", "run", scenario, turn.minutes, f"--seed={turn.seed}", f"--out={turn.out}", *options)


def _raft(turn: Turn) -> Sequence[str]:
    modules = ("tests/raft/test_simulation.py", "tests/raft/test_membership_churn.py")
    seeds = f"PLASMA_RAFT_SEEDS={max(60, int(turn.seconds))}"
    return ("env", seeds, sys.executable, "-m", "pytest", "--timeout=0", *modules)


STAGES = {
    "sim": Stage("simulated ChainFire clusters", lambda turn: (*PLASMA, "sim", "run", turn.seeds(1))),
    "sim-cloud": Stage(
        "the real VM plane and its backups on simulated machines; lists the functions that no seed has reached",
        lambda turn: (*PLASMA, "sim", "cloud", turn.minutes, "--unreached"),
    ),
    "sim-vms": Stage("simulated VM failovers and migrations", lambda turn: (*PLASMA, "sim", "vms", turn.seeds(50))),
    "sim-regions": Stage("simulated FlareDB regions", lambda turn: (*PLASMA, "sim", "regions", turn.seeds(3))),
    "raft": Stage("the Raft core under more of its fixed random schedules than CI runs", _raft),
    "fuzz": Stage(
        "coverage-guided fuzzing of the wire protocols",
        lambda turn: (sys.executable, "tests/rpc/fuzz_run.py", f"--seconds={turn.seconds:.0f}", f"--seed={turn.seed}"),
    ),
    "properties": Stage(
        "the property tests, with other examples than CI's",
        lambda turn: (sys.executable, "-m", "pytest", "--all", "-m", "hypothesis", f"--hypothesis-seed={turn.seed}"),
    ),
    "storm": Stage("random faults on three real ChainFire members", _storm),
    "large": Stage("random faults on seven real ChainFire members", lambda turn: _storm(turn, "--nodes=7")),
    "vm-disks": Stage(
        "random power cuts, disk errors, hangs and full disks under Linux guests",
        lambda turn: _storm(turn, scenario="vm-disk-storm"),
    ),
    "cluster": Stage(
        "random operations with faults during them on an installed cluster",
        lambda turn: _storm(turn, f"--nodes={3 + turn.seed % 2}", scenario="cluster-storm"),
    ),
    "scenarios": Stage(
        "the scenarios of which a release runs only fewer trials or another variant; one turn takes about two hours",
        lambda _: (sys.executable, "-m", "tools.release_check", "--alone", *COVERED),
        overrun_s=8 * 3600.0,
    ),
}


def soak(names: Sequence[str], duration_s: float, seed: int, out: Path) -> int:
    """Run every stage at least once, and then in turn until the time is over. Return the exit status."""
    end = time.monotonic() + duration_s
    share_s = min(duration_s / len(names), LONGEST_TURN_S)
    chance = random.Random(seed)
    for number, name in enumerate(itertools.cycle(names), 1):
        left_s = end - time.monotonic()
        if left_s < SHORTEST_TURN_S and number > len(names):
            print(f"soak: nothing was found in {number - 1} turns (seed {seed})")
            break
        turn = Turn(max(min(share_s, left_s), SHORTEST_TURN_S), chance.randrange(1 << 40), out / f"{number}-{name}")
        command = STAGES[name].command(turn)
        print(f"soak: turn {number}, {name}: {shlex.join(command)}", flush=True)
        if not run(command, 3 * turn.seconds + STAGES[name].overrun_s):
            print(f"soak: {name} FAILED; repeat it with: {shlex.join(command)}")
            return 1
        shutil.rmtree(turn.out, ignore_errors=True)
    return 0


def _duration_s(text: str) -> float:
    try:
        return parse_duration(text)
    except (PlasmaError, ValueError) as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def main() -> int:
    """Parse the command line and soak."""
    parser = argparse.ArgumentParser(
        prog="./dev soak",
        description=__doc__,
        epilog="stages:\n" + "\n".join(f"  {name:12} {stage.description}" for name, stage in STAGES.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--duration", type=_duration_s, default="1h", help="about how long, such as 8h (default: 1h)")
    parser.add_argument("--only", action="append", choices=STAGES, metavar="STAGE", help="run this stage; repeatable")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="(default: random)")
    parser.add_argument("--out", type=Path, default=ROOT / "plasma-lab", help="for evidence (default: plasma-lab)")
    given = parser.parse_args()
    interrupt_on_signals()
    out = given.out.absolute() / time.strftime(f"soak-%Y%m%d-%H%M%S-{os.getpid()}")
    try:
        names = given.only or [name for name in STAGES if name != "scenarios" or given.duration >= _WITH_SCENARIOS_S]
        return soak(names, given.duration, given.seed, out)
    except KeyboardInterrupt:
        print("soak: interrupted")
        return 130
    finally:
        with contextlib.suppress(OSError):
            out.rmdir()  # only if no evidence was kept


if __name__ == "__main__":
    sys.exit(main())
