"""How bytes appear in tables and in JSON."""

import base64
import contextlib
import io
import json
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.cli.common.output import emit, plain, printable, readable, table


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        (b"plain text", "plain text"),
        ("grüße 🌍".encode(), "grüße 🌍"),
        (b"two\nlines\t", r"two\nlines\t"),
        (b"\x1b[31mred", r"\x1b[31mred"),
        (b"back\\slash", r"back\\slash"),
        (b"\xff\x00a\\", r"\xff\x00a\x5c"),
        ("a\u202eb".encode(), r"a\u202eb"),
        (b"", ""),
    ],
)
def test_tables_show_text_and_escape_the_rest(data: bytes, shown: str) -> None:
    assert printable(data) == shown


@given(st.binary())
def test_a_table_cell_never_holds_a_control_character(data: bytes) -> None:
    assert printable(data).isprintable()


@given(st.text())
def test_json_output_round_trips_and_escapes_control_characters(text: str) -> None:
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        emit({text: [text]}, "json")
    assert json.loads(printed.getvalue()) == {text: [text]}
    assert not any("\x7f" <= char <= "\x9f" or char == "\x1b" for char in printed.getvalue())


@given(st.binary(), st.binary())
def test_different_bytes_are_printed_differently(a: bytes, b: bytes) -> None:
    if a != b and _is_utf8(a) == _is_utf8(b):
        assert printable(a) != printable(b)


@given(st.binary())
def test_json_uses_base64_only_for_values_that_are_not_utf_8(data: bytes) -> None:
    shown = plain(data)
    if isinstance(shown, str):
        assert shown.encode() == data
    else:
        assert base64.b64decode(shown["base64"]) == data
        assert not _is_utf8(data)


def _is_utf8(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


class Terminal(io.StringIO):
    """A standard output that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


def shown_on_terminal(monkeypatch: pytest.MonkeyPatch, columns: int, show: Callable[[], None]) -> str:
    screen = Terminal()
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setattr("plasmacloud.cli.common.errors._color", False)
    with contextlib.redirect_stdout(screen):
        show()
    return screen.getvalue()


def test_long_values_are_cut_on_a_terminal_and_whole_in_a_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [["short", "x" * 500, 7], ["wide", "漢" * 300, 8]]
    screen = shown_on_terminal(monkeypatch, 80, lambda: table(["KEY", "VALUE", "MOD"], rows))
    lines = screen.splitlines()
    assert len(lines) == 3
    assert [len(lines[0]), len(lines[1])] == [80, 80]
    assert lines[1].endswith("x…    7")
    assert len(lines[2]) + lines[2].count("漢") <= 80
    piped = io.StringIO()
    with contextlib.redirect_stdout(piped):
        table(["KEY", "VALUE", "MOD"], rows)
    assert "x" * 500 in piped.getvalue()


def test_a_table_that_does_not_fit_becomes_paragraphs(monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"COLUMN {n}" for n in range(9)]
    screen = shown_on_terminal(monkeypatch, 60, lambda: table(names, [["some text"] * 9, ["other text"] * 9]))
    assert screen.splitlines()[:2] == ["COLUMN 0  some text", "COLUMN 1  some text"]
    assert all(len(line) <= 60 for line in screen.splitlines())
    assert len(screen.split("\n\n")) == 2


def test_detail_columns_are_omitted_on_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    def show() -> None:
        table(["GEN", "STEP", "WHOLE"], [[1, "x" * 24, "y" * 24]], details=["STEP"])

    assert shown_on_terminal(monkeypatch, 60, show).splitlines()[0].split() == ["GEN", "STEP", "WHOLE"]
    assert shown_on_terminal(monkeypatch, 40, show).splitlines()[0].split() == ["GEN", "WHOLE"]


def test_numbers_are_right_aligned_and_empty_columns_are_left_aligned(capsys: pytest.CaptureFixture[str]) -> None:
    table(["SIZE", "GEN", "WHY"], [["1 B", 7, "-"], ["2 B", "-", "-"]])
    assert capsys.readouterr().out.splitlines() == ["SIZE  GEN  WHY", "1 B     7  -", "2 B     -  -"]


@given(st.text(), st.integers(24, 200))
def test_a_table_cell_never_spans_several_lines(text: str, columns: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        screen = shown_on_terminal(patch, columns, lambda: table(["A"], [[text]]))
    assert len(screen.split("\n")) == 3
    assert not any(char < " " or "\x7f" <= char <= "\x9f" for char in screen.replace("\n", ""))


def test_a_printed_value_keeps_newlines_but_escapes_control_sequences() -> None:
    assert readable(b"one\r\n\ttwo \\ \x1b[2J") == "one\n\ttwo \\ \\x1b[2J"
    assert readable(b"\xff\n") == r"\xff\x0a"


def test_a_file_name_that_is_not_utf_8_becomes_base64_in_json() -> None:
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        emit({"file": "a\udcff", "more": ["é"]}, "json")
    assert json.loads(printed.getvalue()) == {"file": {"base64": "Yf8="}, "more": ["é"]}
