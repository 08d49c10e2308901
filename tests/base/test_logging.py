"""Log lines as people and machines read them."""

import io
import json
from collections.abc import Iterator

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import configure_logging, get_logger, kept_events


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    with kept_events():
        yield


def test_a_text_line_has_time_level_component_event_and_fields() -> None:
    out = io.StringIO()
    configure_logging("info", "text", out)
    get_logger("raft").info("became leader", term=3, why="two words")
    time, rest = out.getvalue().rstrip("\n").split(" ", 1)
    assert time.endswith("Z")
    assert rest == 'INFO    raft: became leader term=3 why="two words"'


def test_a_json_line_has_level_component_event_and_fields() -> None:
    out = io.StringIO()
    configure_logging("info", "json", out)
    get_logger("raft").warning("peer lost", peer=7)
    line = json.loads(out.getvalue())
    assert (line["event"], line["level"], line["component"], line["peer"]) == ("peer lost", "warning", "raft", 7)


def test_lines_below_the_level_are_not_written() -> None:
    out = io.StringIO()
    configure_logging("error", "text", out)
    get_logger("raft").info("noise")
    assert out.getvalue() == ""


def test_terminal_control_characters_are_escaped() -> None:
    out = io.StringIO()
    configure_logging("info", "text", out)
    get_logger("rpc").info("refused", name="\x1b[2J\u202e")
    assert out.getvalue().endswith('name="\\x1b[2J\\u202e"\n')


def test_a_line_break_in_a_field_cannot_forge_a_line() -> None:
    out = io.StringIO()
    configure_logging("info", "text", out)
    get_logger("rpc").info("refused", reason="x\nERROR forged")
    assert out.getvalue().count("\n") == 1


@pytest.mark.parametrize(("level", "format"), [("loud", "text"), ("info", "xml")])
def test_unknown_settings_are_refused(level: str, format: str) -> None:
    with pytest.raises(ConfigError):
        configure_logging(level, format)


def test_an_error_brings_its_traceback() -> None:
    out = io.StringIO()
    configure_logging("info", "json", out)
    try:
        raise ValueError("why")
    except ValueError as error:
        get_logger("raft").error("failed", exc_info=True)
        get_logger("raft").error("failed", exc_info=error)
    for line in out.getvalue().splitlines():
        assert json.loads(line)["exception"].endswith("ValueError: why")


def test_captured_events_are_not_written_to_the_log() -> None:
    out = io.StringIO()
    configure_logging("error", "text", out)
    with kept_events() as events:
        get_logger("raft").debug("seen", term=3)
    get_logger("raft").info("not seen")
    assert [(each["event"], each["term"], each["level"]) for each in events] == [("seen", 3, "debug")]
    assert out.getvalue() == ""
