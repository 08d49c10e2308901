"""Fetch missing programs into the checkout in the current directory. As root, install the common ones with apt."""

import argparse
import contextlib
import fcntl
import importlib
import shutil
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Final

from tools.bring.apt import Apt, FetchError
from tools.bring.programs import PROGRAMS, TOOLS

_RETRY_AFTER_S: Final = 3600
_LOCK_S: Final = 1800


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


@contextlib.contextmanager
def _exclusive_apt() -> Iterator[Apt]:
    """Wait for other runs in this checkout, and yield an apt in an empty scratch directory."""
    TOOLS.mkdir(exist_ok=True)
    work = TOOLS.absolute() / "work"
    with (TOOLS / "lock").open("w") as lock:
        for waited_s in range(_LOCK_S):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if not waited_s:
                _say("waiting for another ./dev, which is fetching programs")
            time.sleep(1)
        else:
            sys.exit(f"another ./dev has been fetching programs for {_LOCK_S // 60} minutes")
        shutil.rmtree(work, ignore_errors=True)  # A run that was killed could not clean up.
        try:
            yield Apt(work)
        finally:
            shutil.rmtree(work, ignore_errors=True)


def _fetch(name: str, apt: Apt, *, optional: bool) -> bool:
    """Try each source of a program, and return whether the program is present afterwards."""
    program, log = PROGRAMS[name], TOOLS / f"{name}.log"
    if program.is_present():  # Another run may have fetched it meanwhile.
        return True
    if optional and log.exists() and time.time() - log.stat().st_mtime < _RETRY_AFTER_S:
        _say(f"{program.title} is missing; {program.remedy}, or delete {log} to try the download again")
        return False
    _say(f"fetching {program.title}")
    problems = []
    for source in program.sources:
        try:
            source(apt)
        except (FetchError, OSError) as error:
            problems.append(str(error))
            continue
        importlib.invalidate_caches()
        if program.is_present():
            log.unlink(missing_ok=True)
            return True
        problems.append("the program was fetched, but does not run on this machine")
    log.write_text("\n".join(problems) + "\n")
    _say(f"{program.title} could not be fetched, and {log} says why; {program.remedy}")
    return False


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.bring", description=__doc__)
    parser.add_argument("programs", nargs="+", choices=PROGRAMS)
    parser.add_argument(
        "--optional", action="store_true", help="exit with 0 after a failure, and do not repeat it for an hour"
    )
    arguments = parser.parse_args(argv)
    missing = [name for name in arguments.programs if not PROGRAMS[name].is_present()]
    if not missing:
        return 0
    with _exclusive_apt() as apt:
        fetched = [_fetch(name, apt, optional=arguments.optional) for name in missing]
    return 0 if arguments.optional or all(fetched) else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up as after Ctrl-C.
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
