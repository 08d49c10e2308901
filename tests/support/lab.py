"""Running the lab from a test: with a fixed seed, and judging safety and eventual recovery but not speed."""

import contextlib
import json
import os
import signal
import sys
from pathlib import Path

import pytest

from plasmacloud.base.process import ManagedProcess, ProcessError
from support.wait import DEADLINE_S, wait_until

SEED = 11
HANG_TIMEOUT_S = 7 * DEADLINE_S
"""The lab has a deadline for each step, so this only catches a hang of the lab itself."""
lab_timeout = pytest.mark.timeout(HANG_TIMEOUT_S + 2 * DEADLINE_S)
"""The marker for tests that run the lab. It keeps pytest's timeout, which explains less, from expiring first."""
_LOG_TAIL = 1500
_NO_WAITING = {"PLASMA_LAB_RESTART_DELAY": "0s"}
"""The scenarios whose subject is the restart delay still wait for it."""


def run_lab(out, *arguments, status=0, **options):
    """Run `plasma lab run` to its end, check its exit status (None accepts any), and return the `LabRun`."""
    with start_lab(out, *arguments, **options) as run:
        return run.wait(status)


def start_lab(out, *arguments, timed=False, seed=SEED, **options):
    """Return a `LabRun` for ``with``. ``timed`` keeps the lab's own time limits, for tests of their expiry."""
    return LabRun(out, "run", *arguments, "--out", out, "--seed", seed, *([] if timed else ["--untimed"]), **options)


def require(*names):
    """Skip the test if this machine lacks a prerequisite of one of the named suites or targets."""
    from plasmacloud.lab.registry.suites import SUITES
    from plasmacloud.lab.registry.targets import find_target

    for name in names:
        if problem := (SUITES.get(name) or find_target(name)).missing():
            pytest.skip(f"{name}: {problem}")


def processes_in(directory):
    """Return the command lines of the processes that name a file in the directory or log into it."""
    commands = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            command = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            if f"{directory}/" in command or (process / "fd/2").readlink().is_relative_to(directory):
                commands.append(command)
    return commands


class LabRun:
    """A `plasma lab` command and its evidence in ``out``. ``env`` is added to the environment.

    Methods take a scenario as ``NAME`` or ``TARGET/NAME``. It can be omitted if only one has run.
    """

    def __init__(self, out, *arguments, env=None, cwd=None, program=(sys.executable, "-m", "plasmacloud")):
        self.out = Path(out)
        self.process = ManagedProcess(
            "lab",
            [*program, "lab", *map(str, arguments)],
            log_path=self.out.with_name(f"{self.out.name}-{arguments[0]}.log"),
            env=os.environ | _NO_WAITING | (env or {}),
            cwd=cwd,
        )

    def __enter__(self):
        self.process.log_path.unlink(missing_ok=True)
        self.process.start()
        return self

    def __exit__(self, *_):
        with contextlib.suppress(ProcessError):
            self.process.signal(signal.SIGINT)
            self.process.wait(DEADLINE_S / 4)
        self.process.kill()

    @property
    def output(self):
        """The command's stdout and stderr."""
        return self.process.log_path.read_text(errors="replace")

    @property
    def text(self):
        """The output on one line and without table borders, for finding sentences that were wrapped."""
        return " ".join(self.output.replace("│", " ").split())

    @property
    def report(self):
        return json.loads((self.out / "report.json").read_text())

    def result(self, scenario=None):
        (result,) = (
            each
            for each in self.report["results"]
            if scenario in (None, each["scenario"], f"{each['target']}/{each['scenario']}")
        )
        return result

    def checks(self, scenario=None):
        return {check["name"]: check for check in self.result(scenario)["checks"]}

    def verdicts(self, scenario=None):
        return {name: check["verdict"] for name, check in self.checks(scenario).items()}

    def wait(self, status=0):
        """Wait for the command to exit with ``status``, or with any status if that is None."""
        wait_until(lambda: not self.process.running, "the lab exits", timeout=HANG_TIMEOUT_S, explain=self.explain)
        actual = self.process.returncode
        assert status in (None, actual), f"the lab exited with {actual}, not {status}\n{self.explain()}"
        return self

    def wait_for_event(self, text="fault-proof"):
        """Wait until the events of a scenario contain ``text``, by default until a fault has taken effect."""

        def recorded():
            assert self.process.running, f"the lab exited early\n{self.explain()}"
            return any(text in path.read_text() for path in self._evidence("events.jsonl"))

        wait_until(recorded, f"the lab records {text}", timeout=HANG_TIMEOUT_S, explain=self.explain)

    def interrupt(self):
        """Press Ctrl-C and wait for the exit status that reports it."""
        self.process.signal(signal.SIGINT)
        return self.wait(130)

    def reevaluate(self):
        """Check that `plasma lab report` derives the same report and exit status from the evidence."""
        with LabRun(self.out, "report", self.out) as again:
            again.wait(self.process.returncode)
        assert "re-evaluating it gives the same report" in again.text, again.output
        return again

    def processes(self):
        return processes_in(self.out)

    def explain(self):
        """Return the command, its output, the checks that did not pass, and the end of each server's log."""
        parts = [" ".join(self.process.argv), self.output]
        for result in self.report["results"] if (self.out / "report.json").exists() else ():
            parts += [f"{result['scenario']}: {check}" for check in result["checks"] if check["verdict"] != "PASS"]
        parts += [f"--- {log}\n{log.read_text(errors='replace')[-_LOG_TAIL:]}" for log in self._evidence("logs/*.log")]
        return "\n".join(parts)

    def _evidence(self, pattern):
        """Find files of suites and of scenarios, without entering the data directories of running servers."""
        return sorted([*self.out.glob(f"[!.]*/{pattern}"), *self.out.glob(f"[!.]*/*/{pattern}")])
