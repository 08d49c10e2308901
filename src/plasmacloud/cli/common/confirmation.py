"""Asks for confirmation before a destructive command."""

import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from plasmacloud.base.printable import without_commands

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.command import CloudSettings
    from plasmacloud.cli.common.cloud.interface import Cloud

T = TypeVar("T")
yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(question: str, *, err: bool = True) -> None:
    """Return if the user agrees. Raises `click.Abort` if not, and `click.UsageError` if a script gives no answer."""
    try:
        agreed = click.confirm(question, err=err)
    except click.Abort as abort:
        if isinstance(abort.__context__, EOFError) and not sys.stdin.isatty():
            raise click.UsageError("cannot ask for confirmation without a terminal; pass --yes") from None
        raise
    if not agreed:
        raise click.Abort


def confirm_at_terminal(question: str, *, yes: bool) -> None:
    """Work like `confirm` unless ``yes`` is set, but take no answer from a pipe."""
    if not yes:
        if not sys.stdin.isatty():
            raise click.UsageError("cannot ask for confirmation without a terminal; pass --yes")
        confirm(question)


def send_confirmed(send: Callable[[bool], T], *, yes: bool) -> T:
    """Call ``send(False)``. If the API asks for confirmation, say what would be deleted and call ``send(True)``."""
    from plasmacloud.cli.common.cloud.transport import ApiRefused

    try:
        return send(False)
    except ApiRefused as refused:
        if refused.kind != "confirmation-required":
            raise
        click.echo(without_commands(str(refused)), err=True)
    confirm_at_terminal("Continue?", yes=yes)
    return send(True)


def confirm_loss(settings: "CloudSettings", loss: "str | Callable[[Cloud], Awaitable[str]]", *, yes: bool) -> None:
    """Say what will be deleted and ask, if a person seems to have typed the command."""
    if should_ask(yes=yes) and (text := loss if isinstance(loss, str) else settings.run(loss)):
        confirm(without_commands(f"This permanently deletes {text}. Continue?"))


def should_ask(*, yes: bool) -> bool:
    """Return whether a destructive command asks first. It asks a person, but never a script."""
    return not yes and seems_typed()


def seems_typed() -> bool:
    """Return whether the command has a terminal, and was not started by a script.

    An interactive shell gives each command its own process group, whereas a script shares its group. A sourced script
    and ``ssh -t`` look like a person, and need ``--yes``.
    """
    if not all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr)):
        return False
    child, parent = os.getpid(), os.getppid()
    try:
        while parent and b" (sudo) " in (stat := Path(f"/proc/{parent}/stat").read_bytes()):
            child, parent = parent, int(stat.rpartition(b")")[2].split()[1])
        return os.getpgid(child) == child
    except OSError:
        return os.getpgrp() == os.getpid()
