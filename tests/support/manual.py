"""Extracts the links and the `plasma` commands from a page of the manual, and checks them."""

import re
import shlex
from pathlib import Path

from click.testing import CliRunner

from plasmacloud.cli.main import cli

BLOCKS = re.compile(r"^```\w*\n(.*?)^```|((?:^ {4}.*\n)+)", re.DOTALL | re.MULTILINE)
IN_A_LINE = re.compile(r"`(plasma [^`]+)`")
BEFORE = r"(?:^ *|[|;&(] *|\$ |/|\./dev )"
"""What may stand in front of a command in a block: a prompt, a path, another command of the same line."""
COMMAND = re.compile(rf"{BEFORE}plasma +(\S.*?)(  +[^# ]|  +#|$)", re.MULTILINE)
"""Two spaces end a command: a remark follows, or, in a drawing, what the process is for."""
LEFT_OUT = {"…", "..."}
TO_BE_FILLED_IN = re.compile(r"does not exist|No such file|Invalid value for .*: '[A-Z]+' is not")
INCOMPLETE = re.compile(r"Missing (argument|option|parameter)|requires an argument")


def words_of(command: str) -> list[str]:
    """The arguments of `plasma`, up to a remark, a pipe, or what the page leaves out."""
    lexer = shlex.shlex(command, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words = []
    for word in lexer:
        if word.endswith(tuple(LEFT_OUT)) or (word and set(word) <= set("();<>|&")):
            break
        words.append(word)
    return words


def commands(page: Path) -> list[tuple[str, bool]]:
    """The commands of a page, and whether each is whole: in a sentence, one may lack its arguments."""
    text = page.read_text()
    if page.parent.name == "cli":  # generated from the help texts, in which only examples are indented like this
        text = "".join(re.findall(r"^ {4,8}\S.*\n", text, re.MULTILINE))
    blocks = "\n".join(fenced or indented for fenced, indented in BLOCKS.findall(text))
    found = COMMAND.findall(re.sub(r" *\\\n *", " ", blocks))
    whole = [
        (command, end.strip() in {"", "#"} and not any(mark in command for mark in LEFT_OUT)) for command, end in found
    ]
    return whole + [(" ".join(span.split()[1:]), False) for span in IN_A_LINE.findall(BLOCKS.sub("", text))]


def complaint(command: str) -> str:
    """Why it would not start; nothing if it would."""
    done = CliRunner().invoke(cli, words_of(command))
    errors = [line for line in done.output.splitlines() if line.startswith(("Error: ", "error: "))]
    return errors[0] if done.exit_code and errors else ""


def refused_commands(page: Path) -> list[str]:
    """Return the commands that cannot be typed as they stand. The caller must disable `click.Context.invoke`."""
    return [
        f"plasma {command}: {why}"
        for command, whole in commands(page)
        if (why := complaint(command)) and not TO_BE_FILLED_IN.search(why) and (whole or not INCOMPLETE.search(why))
    ]


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as git hosts derive them."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


def resolves(link: str, page: Path) -> bool:
    name, _, anchor = link.partition("#")
    target = page.parent / name if name else page
    return target.exists() and (not anchor or anchor in anchors(target))


def broken_links(page: Path) -> list[str]:
    links = re.findall(r"\]\(([^)\s]+)\)", page.read_text())
    return [link for link in links if "://" not in link and not resolves(link, page)]
