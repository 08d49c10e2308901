"""`plasma`: the root command. It imports only the subcommand that is used."""

import gc
import inspect
import io
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any, NoReturn

import click
from click.core import ParameterSource

from plasmacloud import __version__
from plasmacloud.cli.command_table import COMMANDS_BY_TOPIC, RARE
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.local_endpoints import default_endpoint_hint, own_cluster
from plasmacloud.cli.common.settings import make_settings, root_options

SHOWS_ALL = "plasma.shows_all"
"""The key of a context's ``meta`` that selects the complete help."""
_YOUNG_OBJECTS = 50_000
"""The garbage collector's first threshold, set high enough to skip the imports, which create no garbage."""


class PlasmaGroup(LazyGroup):
    """The root command group, which maps every outcome to an exit code."""

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the examples and the usual commands. ``--all`` adds the rest, and what applies to all commands."""
        summary, _, details = inspect.cleandoc(self.help or "").partition("\n\n")
        self.format_usage(ctx, formatter)
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(summary)
        self.format_epilog(ctx, formatter)
        self.format_commands(ctx, formatter)
        if ctx.meta.get(SHOWS_ALL):
            click.Command.format_options(self, ctx, formatter)
        else:
            details = "For the other commands, the global options and the exit codes: plasma --all"
        formatter.write_paragraph()
        formatter.write_text(details)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by topic."""
        width = max(map(len, self.lazy))
        omitted = () if ctx.meta.get(SHOWS_ALL) else RARE
        with formatter.section("Commands"):
            for topic, commands in COMMANDS_BY_TOPIC.items():
                listed = {name: it for name, it in commands.items() if not it.hidden and name not in omitted}
                if listed:
                    formatter.write_heading(topic)
                    with formatter.indentation():
                        formatter.write_dl([(name.ljust(width), it.summary) for name, it in listed.items()])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Accept ``--all`` after ``--help`` too, although click handles these two in their order."""
        if "--all" in args and {*args} <= {"--all", *ctx.help_option_names}:
            args = ["--all"]
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command and detect a closed standard output."""
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
        except BrokenPipeError as error:
            raise errors.ReaderGoneError from error
        return result

    def main(
        self, args: Sequence[str] | None = None, prog_name: str | None = None, *more: Any, **extra: Any
    ) -> NoReturn:
        """Parse the arguments, run the command and exit with a documented exit code."""
        extra["standalone_mode"] = False
        sys.exit(errors.run(partial(super().main, args, prog_name or "plasma", *more, **extra)))


def _show_all(ctx: click.Context, _parameter: click.Parameter, is_wanted: bool) -> None:
    if is_wanted and not ctx.resilient_parsing:
        ctx.meta[SHOWS_ALL] = True
        click.echo(ctx.get_help(), color=ctx.color)
        ctx.exit()


@click.group(
    cls=PlasmaGroup,
    lazy={name: command for commands in COMMANDS_BY_TOPIC.values() for name, command in commands.items()},
    context_settings={"auto_envvar_prefix": "PLASMA", "help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=examples(
        "plasma up --vms                # a cloud of three hosts on this machine",
        "plasma vm create linux db1     # in another terminal",
        "plasma status                  # would the VM survive the loss of its host?",
    ),
)
@root_options
@click.version_option(
    __version__, message="plasma %(version)s", allow_from_autoenv=False, help="Print the version and exit."
)
@click.option(
    "--all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    allow_from_autoenv=False,
    callback=_show_all,
    help="Show this complete help and exit.",
)
@click.pass_context
def cli(ctx: click.Context, /, **flags: Any) -> None:
    """A private cloud that proves its own high availability.

    Every flag can also be an environment variable (--limit of `plasma kv get` is PLASMA_KV_GET_LIMIT) or a key of the
    configuration file (limit under [kv.get]). Data goes to standard output, messages to standard error. With -o json
    the error that ends a command is one line: {"error": {"message", "hint", "exit_code"}}.

    \b
    Exit codes:
      0  success                        4  outcome unknown: may have been executed
      1  negative result                5  no endpoint answers, or no quorum
      2  invalid flags or arguments     6  invalid configuration or data directory
      3  failed, nothing changed        7  storage failure
      8  a file is corrupt or has the wrong format
      9  partly done; the rest is unchanged
    """
    settings = make_settings(**flags)
    if ctx.get_parameter_source("endpoints") is ParameterSource.DEFAULT:
        settings.unreachable_hint, settings.endpoints_given = default_endpoint_hint(), False
        if settings.tls is None:
            settings = own_cluster(settings)
    elif ctx.get_parameter_source("endpoints") is ParameterSource.COMMANDLINE and (
        ctx.get_parameter_source("api") is not ParameterSource.COMMANDLINE
    ):
        settings.api = ""  # A flag overrides the environment and the configuration file.
    ctx.obj = settings


def main() -> NoReturn:
    """The console entry point."""
    # File names need not be UTF-8. Pass them through to a file or pipe, and escape them on a terminal.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace" if sys.stdout.isatty() else "surrogateescape")
    gc.set_threshold(_YOUNG_OBJECTS, 20, 20)
    try:
        cli.main(prog_name="plasma")
    finally:
        errors.flush_messages()
        gc.freeze()  # skip the final garbage collection at exit
