"""Error reporting: a message and a hint on standard error, and an exit code that describes the outcome.

Every expected error is handled here. Unexpected exceptions propagate, so that bugs show a traceback.
"""

import contextlib
import os
import sys
from collections.abc import Callable
from typing import Any, TextIO

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.printable import without_commands

_color = not os.environ.get("NO_COLOR")
_json = False


def use_color(wanted: bool) -> None:
    """Enable or disable coloured messages. Colour is only ever used on a terminal."""
    global _color
    _color = wanted


def use_json(wanted: bool) -> None:
    """Choose whether a command's final error is printed as one line of JSON."""
    global _json
    _json = wanted


def color_enabled() -> bool:
    """Return the value last set by `use_color`."""
    return _color


BROKEN_PIPE = 128 + 13
"""Exit code when the reader of standard output went away; what a shell reports for a process ended by SIGPIPE."""


class Incomplete(PlasmaError):
    """A command has done only a part of its work."""

    exit_code = ExitCode.INCOMPLETE


class ReaderGoneError(Exception):
    """Standard output was closed by its reader. Raised instead of `BrokenPipeError`, which click would intercept."""


def run(command: Callable[[], Any]) -> int:
    """Run a command and return its exit code. ``command`` must not exit the process itself."""
    use_json(False)
    try:
        result = command()
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.ctx.get_help(), err=True)
        return ExitCode.USAGE
    except click.ClickException as error:
        said = error.ctx.params if isinstance(error, click.UsageError) and error.ctx else {}
        if _json or said.get("output") == "json":
            _say_json(error.format_message(), None, error.exit_code)
            return error.exit_code
        with contextlib.suppress(OSError):
            error.show()
        return error.exit_code
    except (click.Abort, KeyboardInterrupt):
        return ExitCode.INTERRUPTED
    except PlasmaError as error:
        report(error)
        return error.exit_code
    except ReaderGoneError:
        _abandon(sys.stdout)
        return BROKEN_PIPE
    return result if isinstance(result, int) else ExitCode.OK


def report(error: PlasmaError) -> None:
    """Print an error and its hint, as text or as one line of JSON."""
    if _json:
        _say_json(str(error), error.hint, error.exit_code)
        return
    say(f"error: {error}", color="red")
    if error.hint:
        say(f"hint: {error.hint}")


def _say_json(message: str, hint: str | None, exit_code: int) -> None:
    import json

    with contextlib.suppress(OSError):
        click.echo(json.dumps({"error": {"message": message, "hint": hint, "exit_code": int(exit_code)}}), err=True)


def say(text: str, *, color: str | None = None) -> None:
    """Print a message to standard error. Write errors are ignored."""
    text = without_commands(text)  # the text may quote untrusted input
    with contextlib.suppress(OSError):  # the exit code still reports the outcome
        click.echo(click.style(text, fg=color) if _color and color else text, err=True)


def flush_messages() -> None:
    """Flush standard error before exit. Python would otherwise exit with 120 if the final flush fails."""
    try:
        if sys.stderr is not None:
            sys.stderr.flush()
    except OSError:
        _abandon(sys.stderr)


def _abandon(stream: TextIO) -> None:
    """Redirect a closed stream to /dev/null, so that flushing it at exit does not fail."""
    try:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    except (OSError, ValueError):
        pass
