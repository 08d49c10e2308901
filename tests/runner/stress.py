"""`./dev test --stress`: repeats tests beside a busy loop on every core, so that races show before they reach CI."""

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from plasmacloud.base.process import ManagedProcess
from runner.quick_tests import changed_files
from runner.scheduling import computes


def changed_modules(root):
    """Return the test modules that differ from main, without the simulations, which do not depend on timing."""
    tests = (file for file in changed_files(root) if file.parts[0] == "tests" and file.name.startswith("test_"))
    return [str(file) for file in tests if (root / file).exists() and not computes(str(file))]


@contextlib.contextmanager
def busy_cores(log):
    with contextlib.ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            loop = ManagedProcess("a busy loop", ["sh", "-c", "while :; do :; done"], log_path=log)
            stack.callback(loop.kill)
            loop.start()
        yield


def repeat(command, rounds):
    """Run a pytest command several times, and return how often each test has failed."""
    failures = Counter()
    with tempfile.TemporaryDirectory() as directory, busy_cores(Path(directory, "busy.log")):
        for number in range(1, rounds + 1):
            print(f"round {number} of {rounds}", flush=True)
            (failed := Path(directory, str(number))).touch()
            status = subprocess.run([*command, f"--failed-to={failed}"], check=False).returncode
            failures.update(failed.read_text().splitlines())
            if status and not failed.read_text():
                sys.exit(f"pytest exited with status {status}")
    return failures


def main():
    parser = argparse.ArgumentParser(
        prog="./dev test --stress",
        description="Repeat the test modules that differ from main, beside a busy loop on every core.",
        epilog="Other arguments go to pytest. A path or --all selects those tests instead.",
        allow_abbrev=False,
    )
    parser.add_argument("--stress", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--rounds", type=int, default=10, help="how often each test runs (default: 10)")
    options, arguments = parser.parse_known_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if not any(each == "--all" or "tests" in Path(each).parts for each in arguments):
        if not (modules := changed_modules(Path.cwd())):
            print("No test module differs from main. Name a path, or pass --all.")
            return 0
        arguments += modules
    os.environ.pop("PYTHONPATH", None)  # ./dev sets it only to find this module.
    failures = repeat([sys.executable, "-m", "pytest", "-n", "auto", "-m", "not computes", *arguments], options.rounds)
    for test, count in failures.most_common():
        print(f"failed in {count} of {options.rounds} rounds: {test}")
    print(f"{len(failures)} tests failed." if failures else "Every round passed.")
    return int(bool(failures))


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        sys.exit(main())
    sys.exit(130)
