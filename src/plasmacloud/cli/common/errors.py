"""How a command ends: a message and a hint on standard error, and the exit code that says what is known.

Everything `plasma` raises on purpose passes here once. A bug does not: its traceback is what we want to see.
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
    """Whether messages may be coloured; on a terminal only, in any case."""
    global _color
    _color = wanted


def use_json(wanted: bool) -> None:
    """Whether the error that ends a command is one line of JSON."""
    global _json
    _json = wanted


def color_wanted() -> bool:
    """As last said by `use_color`."""
    return _color


BROKEN_PIPE = 128 + 13
"""Exit code when the reader of standard output went away; what a shell reports for a process ended by SIGPIPE."""


class ReaderGoneError(Exception):
    """Nobody reads standard output any more. Click has its own idea of that, so it is named before click sees it."""


def run(command: Callable[[], Any]) -> int:
    """Run a command line to its end; return the exit code. ``command`` must not exit by itself."""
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
    except click.Abort:
        return ExitCode.INTERRUPTED
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    except PlasmaError as error:
        report(error)
        return error.exit_code
    except ReaderGoneError:
        _abandon(sys.stdout)
        return BROKEN_PIPE
    return result if isinstance(result, int) else ExitCode.OK


def report(error: PlasmaError) -> None:
    """Tell the operator what happened and what to do about it; a program gets the same as one line of JSON."""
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
    """One message to standard error, where everything goes that is not data. One that cannot be written is lost."""
    text = without_commands(text)  # it may quote what others wrote
    with contextlib.suppress(OSError):  # the exit code still tells
        click.echo(click.style(text, fg=color) if _color and color else text, err=True)


def flush_messages() -> None:
    """Before the process ends: the interpreter makes the exit code 120 if it finds one that cannot be written."""
    try:
        if sys.stderr is not None:
            sys.stderr.flush()
    except OSError:
        _abandon(sys.stderr)


def _abandon(stream: TextIO) -> None:
    """Nobody reads: send what is still buffered nowhere, so that the interpreter can end in peace."""
    try:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    except (OSError, ValueError):
        pass
