"""The command line of `./dev package`."""

import argparse
import os
import signal
import sys
from pathlib import Path

from tools.compile_modules import compile_modules
from tools.package.debian_package import build_package, check_builder
from tools.package.locked import server_lock
from tools.package.programs import REPOSITORY, say
from tools.package.wheel import build_wheel

from plasmacloud.base.errors import ExitCode, PlasmaError


def build(arguments: list[str]) -> None:
    """Build what the arguments ask for, and print the paths."""
    parser = argparse.ArgumentParser(
        prog="./dev package",
        description="Build the wheel and the Debian package, with compiled modules and locked dependencies. "
        "Build on the Debian release that your servers run, with gcc and python3-dev installed.",
        epilog="`./dev package test` tries the package on three machines.",
    )
    parser.add_argument(
        "--into",
        type=Path,
        default=REPOSITORY / "build" / "dist",
        metavar="DIRECTORY",
        help="where to write the files (default: build/dist)",
    )
    parser.add_argument(
        "--revision",
        type=int,
        default=1,
        metavar="N",
        help="Debian revision; raise it for another build of the same version (default: 1)",
    )
    parser.add_argument("--wheel-only", action="store_true", help="do not build the Debian package")
    parser.add_argument("--no-compile", action="store_true", help="leave out the compiled modules; needs no compiler")
    options = parser.parse_args(arguments)
    if options.revision < 1:
        parser.error("--revision must be at least 1")
    if not options.wheel_only:
        check_builder()
    os.umask(0o022)
    into, cache = options.into.absolute(), REPOSITORY / "build" / "package"
    for directory in (into, cache):
        directory.mkdir(parents=True, exist_ok=True)
    compiled = None
    if not options.no_compile:
        say("compiling the hot modules")
        compiled = compile_modules(os.cpu_count() or 1)
    say("building the wheel")
    lock = server_lock()
    wheel = build_wheel(into, lock, compiled)
    print(wheel, flush=True)
    if not options.wheel_only:
        say("building the Debian package")
        print(build_package(into, wheel, lock, options.revision, cache))


def main() -> int:
    """Run the command, and return its exit status."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if sys.argv[1:2] == ["test"]:
            from tools.package.acceptance.command import run_test

            run_test(sys.argv[2:])
        else:
            build(sys.argv[1:])
    except PlasmaError as error:
        say(f"dev: {error}" + (f"\n{error.hint}" if error.hint else ""))
        return ExitCode.FAILED
    except OSError as error:
        say(f"dev: {error}")
        return ExitCode.FAILED
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    return ExitCode.OK


if __name__ == "__main__":
    sys.exit(main())
