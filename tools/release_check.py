"""Run the checks that decide a release and are too long for CI. They take over four hours on two idle cores.

Steps whose times are published run alone, and so do the test suites. The others share the machine, so their scenarios
judge safety and recovery but not speed, unless you pass --alone. Name parts (lab) or single steps (lab/vm-power-cut) to
run only those, including the benchmarks and the scenarios that another check covers.
A failed step does not stop the others, and a step that cannot run on this machine fails. With --resume, steps that
have passed on the same sources of the product are left out, so a fix in a test or in the manual repeats nothing else.

Exit status: 0 if all chosen steps have passed, 1 if one failed, 130 after Ctrl-C.
"""

import argparse
import contextlib
import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tools.long_command import ROOT, interrupt_on_signals, run, started
from tools.other_load import VERDICT_ONLY, others_cpu_s, why_verdict_only
from tools.release_steps import (
    OUT,
    PARTS,
    Steps,
    all_steps,
    decides_a_release,
    is_benchmark,
    is_scenario,
    preparation,
    runs_alone,
    select,
)

_STEP_S = 3 * 3600.0
_LANES = ("19100-25899", "25900-32699")
"""The ports for the tests of each of the steps that run at the same time. A third cluster would overload two cores."""
_PRODUCT = (
    *("src", "pyproject.toml", "requirements.lock", "tools/compile_modules.py"),
    *("tools/package", ":!tools/package/acceptance"),
)


def sources_digest(root: Path = ROOT) -> str:
    """Return a hash of the files from which the product is built, including uncommitted changes."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *_PRODUCT]
    listing = subprocess.run(command, cwd=root, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout
    digest = hashlib.sha256()
    for name in sorted(listing.split("\0")):
        if (root / name).is_file():
            digest.update(name.encode() + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()


def state_of(step: str, out: Path, digest: str) -> str:
    """Describe the outcome of the step's last complete run."""
    record = out / step / "result"
    if not record.exists():
        return "not run"
    outcome, _, sources = record.read_text().partition(" ")
    return outcome if sources == digest else f"{outcome} on other sources"


class RunningStep(contextlib.ExitStack):
    """A step that has been started. Closing it stops its processes."""

    def __init__(self, step: str, template: Sequence[str], folder: Path, lanes: Sequence[str]) -> None:
        super().__init__()
        self.step, self.lanes, self._folder = step, lanes, folder
        self._shares = len(lanes) < len(_LANES)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        self.command = [word.format(out=folder / "evidence") if word == OUT else word for word in template]
        self.command += ["--untimed"] if self._shares and is_scenario(step) else []
        self._started_s, self._others_s = time.monotonic(), others_cpu_s()
        ports = ("env", f"PLASMA_PORT_RANGE={lanes[0]}") if self._shares else ()
        with (folder / "log").open("wb") as log:
            self._process = self.enter_context(started([*ports, *self.command], log))

    def has_ended(self) -> bool:
        return self._process.poll() is not None or time.monotonic() - self._started_s > _STEP_S

    def record(self, digest: str) -> str:
        """Stop what is left of the step, save its outcome, and return a line about it."""
        outcome = "passed" if self._process.poll() == 0 else "FAILED"
        self.close()
        elapsed_s, remark = time.monotonic() - self._started_s, ""
        if self._shares:
            reason = "it shared the machine with another step"
        elif reason := why_verdict_only(others_cpu_s() - self._others_s, elapsed_s, os.environ):
            remark = f"; its times must not be published, because {reason}"
        if reason:
            (self._folder / VERDICT_ONLY).write_text(reason)
        if reason and is_benchmark(self.step):
            outcome = "FAILED"
        if outcome == "FAILED":
            remark += f"; see {self._folder / 'log'}"
        (self._folder / "result").write_text(f"{outcome} {digest}")
        return f"{self.step} {outcome} after {elapsed_s:.0f} s{remark}"


def check(steps: Steps, out: Path, digest: str, *, resume: bool, alone: bool = False) -> bool:
    """Run the steps, record each outcome below ``out``, and return whether all have passed."""
    waiting = [step for step in steps if not resume or state_of(step, out, digest) != "passed"]
    running: list[RunningStep] = []
    started_s = time.monotonic()
    with contextlib.ExitStack() as cleanup:
        while waiting or running:
            free = [lane for lane in _LANES if all(lane not in each.lanes for each in running)]
            if waiting and (needed := _lanes_needed(waiting[0], alone=alone)) <= len(free):
                step = waiting.pop(0)
                running.append(cleanup.enter_context(RunningStep(step, steps[step], out / step, free[:needed])))
                _say(f"step {len(steps) - len(waiting)} of {len(steps)}, {step}: {shlex.join(running[-1].command)}")
            elif ended := next((each for each in running if each.has_ended()), None):
                running.remove(ended)
                _say(ended.record(digest))
            else:
                time.sleep(0.1)
    failed = [step for step in steps if state_of(step, out, digest) != "passed"]
    minutes = (time.monotonic() - started_s) / 60
    _say(f"{len(steps) - len(failed)} of {len(steps)} steps have passed after {minutes:.0f} minutes; see {out}")
    if failed:
        _say(f"repeat the failed steps with: ./dev release-check {' '.join(failed)}")
    return not failed


def _lanes_needed(step: str, *, alone: bool) -> int:
    return len(_LANES) if alone or runs_alone(step) else 1


def _say(text: str) -> None:
    print(f"release-check: {text}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="./dev release-check",
        description=__doc__,
        epilog="parts:\n" + "\n".join(f"  {name:12} {text}" for name, text in PARTS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="PART", help="a part or a step (default: what decides a release)")
    parser.add_argument("--resume", action="store_true", help="leave out the steps that have passed on these sources")
    parser.add_argument("--alone", action="store_true", help="run one step at a time, each with its time limits")
    parser.add_argument("--list", action="store_true", help="show the steps and their last outcomes, and run nothing")
    given = parser.parse_args()
    if given.alone and given.resume:
        parser.error("--alone cannot resume, because a step may have passed without its time limits")
    try:
        steps = select(all_steps(), given.names)
    except ValueError as error:
        parser.error(str(error))
    out, digest = ROOT / "build" / "release-check", sources_digest()
    if given.list:
        for step in steps if given.names else all_steps():
            print(f"{step:45} {state_of(step, out, digest)}{'' if decides_a_release(step) else ' (only if named)'}")
        return 0
    os.environ["PATH"] += f"{os.pathsep}{ROOT / 'build/kubernetes/bin'}"  # .ci/prepare installs kube-apiserver there.
    interrupt_on_signals()
    try:
        is_prepared = run(preparation(steps), _STEP_S)
        return 0 if is_prepared and check(steps, out, digest, resume=given.resume, alone=given.alone) else 1
    except KeyboardInterrupt:
        print(f"release-check: interrupted; continue with: ./dev release-check --resume {' '.join(given.names)}")
        return 130


if __name__ == "__main__":
    sys.exit(main())
