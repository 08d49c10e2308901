"""Asks for confirmation before a destructive command."""

import sys

import click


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
