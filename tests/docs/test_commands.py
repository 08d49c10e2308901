"""Each `plasma` command in the manual can be typed as it stands: its name, its flags and their values are known."""

import re
import shlex
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from plasmacloud.cli.main import cli

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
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


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_documented_commands_are_accepted_by_the_cli(page: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(click.Context, "invoke", lambda *_args, **_options: None)  # parse, and do nothing
    refused = [
        f"plasma {command}: {why}"
        for command, whole in commands(page)
        if (why := complaint(command)) and not TO_BE_FILLED_IN.search(why) and (whole or not INCOMPLETE.search(why))
    ]
    assert not refused, "\n".join(refused)


def test_commands_are_extracted_from_all_kinds_of_markup() -> None:
    found = {" ".join(words_of(command)) for page in PAGES for command, _whole in commands(page)}
    assert {"vm launch ticker web1", "host drain h1 --dry-run", "token show", "iam policy put keep-prod -"} <= found


def test_an_invalid_command_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(click.Context, "invoke", lambda *_args, **_options: None)
    assert not complaint("vm launch ticker web1 --memory 1GiB  # a remark")
    assert "lanch" in complaint("vm lanch ticker web1")
    assert "--memry" in complaint("vm launch ticker web1 --memry 1GiB")
    assert "1GB3" in complaint("vm launch ticker web1 --memory 1GB3")
