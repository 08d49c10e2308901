"""Command groups that import a command only when it is used, so that `plasma kv get` starts fast.

For the same reason, the one-line summaries for the group's help are stored next to the import paths.
"""

import copy
import importlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import click
from click.core import ParameterSource

from plasmacloud.cli.common.user_path import expand_paths_of

_USUAL_VERBS = {"ls": "list", "info": "show", "config": "show", "reboot": "restart", "rm": "delete", "edit": "set"}
"""Our verbs for those of other tools."""
_HELP_ORDER = ("list", "status", "show", "create", "start", "stop", "restart", "set", "delete", "*", "serve")


class Lazy(NamedTuple):
    """The import path (``module:attribute``) and one-line summary of a command."""

    path: str
    summary: str
    hidden: bool = False
    """Whether the help omits the command, because only the product itself calls it."""

    @property
    def module(self) -> str:
        return self.path.partition(":")[0]

    def load(self) -> click.Command:
        """Import and return the command."""
        command = getattr(importlib.import_module(self.module), self.path.partition(":")[2])
        assert isinstance(command, click.Command), self.path
        if self.hidden:
            command = copy.copy(command)
            command.hidden = True
        command.short_help = self.summary
        expand_paths_of(command)
        return command


class LazyGroup(click.Group):
    """A click group that knows some of its commands by import path only.

    ``supervised`` names a server that `plasma server` starts, and help omits.
    """

    def __init__(
        self,
        *args: Any,
        lazy: Mapping[str, Lazy] | None = None,
        supervised: str = "",
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self.lazy = dict(lazy or {})
        self._supervised = supervised
        expand_paths_of(self)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in definition order."""
        return [*(name for name in self.commands if name not in self.lazy), *self.lazy]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return the command, importing it on first use."""
        if cmd_name not in self.commands and cmd_name in self.lazy:
            self.add_command(self.lazy[cmd_name].load(), cmd_name)
        return self.commands.get(cmd_name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a subcommand, rejecting a global ``-o`` if the subcommand prints only text."""
        known, usual = self.list_commands(ctx), _USUAL_VERBS.get(args[0])
        if args[0] not in known and usual in known and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. Did you mean {usual!r}?")
        name, command, rest = super().resolve_command(ctx, args)
        root = ctx.find_root()
        if (
            command is not None
            and not isinstance(command, click.Group)
            and not any(param.name == "output" for param in command.params)
            and root.params.get("output", "table") != "table"
            and root.get_parameter_source("output") is ParameterSource.COMMANDLINE
            and not ctx.resilient_parsing
        ):
            raise click.UsageError(f"{ctx.command_path} {name} prints text only: leave out -o {root.params['output']}")
        return name, command, rest

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the command list of the help text without importing any command."""
        hidden = {name for name, command in self.commands.items() if command.hidden} | {self._supervised}
        rows = [(name, self._summary(name)) for name in self.list_commands(ctx) if name not in hidden]
        rows.sort(key=lambda row: _HELP_ORDER.index(row[0] if row[0] in _HELP_ORDER else "*"))
        if rows:
            with formatter.section("Commands"):
                formatter.write_dl(rows)

    def _summary(self, name: str) -> str:
        if name in self.lazy:
            return self.lazy[name].summary
        return self.commands[name].get_short_help_str(100)


def examples(*lines: str) -> str:
    """Return a help epilog with examples that click does not re-wrap."""
    return "\n".join(("\b", "Examples:", *(f"  {line}" for line in lines)))
