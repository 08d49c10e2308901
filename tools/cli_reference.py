"""Writes docs/reference/cli/ from the help texts of `plasma`: one page for each top-level command.

An argument names another folder to write to.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

import click

from plasmacloud.cli.main import cli

FOLDER = Path(__file__).parents[1] / "docs" / "reference" / "cli"
NOTICE = "<!-- Generated from the help texts by ./dev reference. -->\n"


def subcommands(parent: click.Context) -> Iterator[click.Context]:
    group = parent.command
    if isinstance(group, click.Group):
        for name in group.list_commands(parent):
            command = group.get_command(parent, name)
            if command is not None and not command.hidden:
                yield click.Context(command, parent, name)


def help_block(context: click.Context) -> str:
    return f"```text\n{context.get_help()}\n```\n"


def sections(context: click.Context, level: int) -> Iterator[str]:
    yield f"{'#' * level} {context.command_path}\n\n{help_block(context)}"
    for each in subcommands(context):
        yield from sections(each, 2)


def pages() -> dict[str, str]:
    """Return the text of each page by file name."""
    root = click.Context(cli, info_name="plasma", terminal_width=100, **cli.context_settings)
    found = {"index.md": f"{NOTICE}# Command line\n\n{help_block(root)}\n"}
    for each in subcommands(root):
        found[f"{each.info_name}.md"] = NOTICE + "\n".join(sections(each, 1))
        found["index.md"] += f"- [{each.command_path}]({each.info_name}.md)\n"
    return found


if __name__ == "__main__":
    folder = Path(sys.argv[1]) if len(sys.argv) > 1 else FOLDER
    for outdated in folder.glob("*.md"):
        if outdated.read_text().startswith(NOTICE):
            outdated.unlink()
    for name, text in pages().items():
        (folder / name).write_text(text)
