"""Builds a Linux guest image unless it is cached, and prints its path: ``python -m plasmacloud.guests.linux``."""

import argparse
import signal
import sys

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.guests.linux.cache import ensure_image
from plasmacloud.guests.linux.recipes import DATABASE_GUEST, NETWORK_GUEST


def _say(text: str) -> None:
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()


def main() -> ExitCode:
    """Report progress on standard error. After a failure, the last line there is the reason."""
    parser = argparse.ArgumentParser(prog="python -m plasmacloud.guests.linux", description="Build a Linux guest.")
    parser.add_argument("--network-guest", action="store_true", help="build the guest of the network tests instead")
    recipe = NETWORK_GUEST if parser.parse_args().network_guest else DATABASE_GUEST
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up as after Ctrl-C.
    try:
        sys.stdout.write(f"{ensure_image(_say, recipe=recipe)}\n")
    except ConfigError as error:
        _say(f"{error}; {error.hint}" if error.hint else str(error))
        return error.exit_code
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    return ExitCode.OK


if __name__ == "__main__":
    sys.exit(main())
