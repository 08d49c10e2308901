"""The command reference, from the help texts of `plasma`: one page for each top-level command."""

import re
from collections.abc import Iterator

import click

from plasmacloud.cli.main import SHOWS_ALL, cli

HELP_OPTION = re.compile(r"^  -h, --help .*\n?", re.MULTILINE)
GLOBAL_OPTION = re.compile(
    r"^  (?:-o, )?(--\w+) \S+ +(?:Output format|Request timeout|User to authenticate as|The project to work in"
    r"|(?:Store members|API servers) to connect to)\.\n",
    re.MULTILINE,
)
"""Matches an option that only repeats one of `plasma` itself."""


def subcommands(parent: click.Context) -> Iterator[click.Context]:
    group = parent.command
    if isinstance(group, click.Group):
        for name in group.list_commands(parent):
            command = group.get_command(parent, name)
            if command is not None and not command.hidden:
                yield click.Context(command, parent, name)


def help_block(context: click.Context) -> str:
    """Return a command's help. The options that the index page explains are only named."""
    text, note = context.get_help(), ""
    if context.parent is not None:
        if repeated := GLOBAL_OPTION.findall(text):
            note = f"\n[Global options](index.md): {', '.join(f'`{flag}`' for flag in repeated)}\n"
        text = HELP_OPTION.sub("", GLOBAL_OPTION.sub("", text))
        text = re.sub(r"^Options:\n(\n|\Z)", "", text, flags=re.MULTILINE).rstrip()
    return f"```text\n{text}\n```\n{note}"


def sections(context: click.Context, level: int) -> Iterator[str]:
    yield f"{'#' * level} {context.command_path}\n\n{help_block(context)}"
    for each in subcommands(context):
        yield from sections(each, 2)


def pages() -> dict[str, str]:
    """Return the text of each page by file name."""
    root = click.Context(cli, info_name="plasma", terminal_width=100, **cli.context_settings)
    root.meta[SHOWS_ALL] = True
    found = {"index.md": f"# Command line\n\n{help_block(root)}\n"}
    for each in subcommands(root):
        found[f"{each.info_name}.md"] = "\n".join(sections(each, 1))
        found["index.md"] += f"- [{each.command_path}]({each.info_name}.md)\n"
    return found
