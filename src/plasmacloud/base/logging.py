"""Structured logs: an event in words, and its facts as keys.

A server logs to stderr, one event a line, as ``text`` for people or ``json`` for machines. Times are wall-clock UTC
with microseconds: they are evidence, nothing decides on them. A line that cannot be written is lost, and nothing else
(`log_sink`).
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, TextIO

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.log_sink import Lines, StreamLines, standard_error

LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40}
FORMATS = ("text", "json")
_NOTHING = 50  # a level that none of our lines has

Facts = dict[str, Any]


class _Log:
    """Where the events of this process go. Until it is configured: warnings, to standard error as it is then."""

    def __init__(self) -> None:
        self.least = LEVELS["warning"]
        self.take: Callable[[Facts], None] = lambda facts: StreamLines(sys.stderr).write_line(_text(facts))
        self.out_of_memory: Callable[[], None] = lambda: None


_log = _Log()


def configure_logging(level: str = "info", format: str = "text", stream: TextIO | None = None) -> None:
    """Set up this process's logs: to ``stream``, or else to standard error.

    Raises `ConfigError` for an unknown level or format.
    """
    if level not in LEVELS:
        raise ConfigError(f"unknown log level {level!r}", hint=f"use one of {', '.join(LEVELS)}")
    if format not in FORMATS:
        raise ConfigError(f"unknown log format {format!r}", hint=f"use one of {', '.join(FORMATS)}")
    render = _json if format == "json" else _text

    def missing(count: int) -> str:
        return render(
            _timed({"count": count, "component": "log", "event": "lines before this one were lost"}, "warning")
        )

    lines: Lines = standard_error(missing) if stream is None else StreamLines(stream)
    _log.least = LEVELS[level]
    _log.take = lambda facts: lines.write_line(render(facts))


def on_memory_error(call: Callable[[], None]) -> None:
    """Whoever catches any exception logs it: so this hears of a `MemoryError` that would be taken for a defect."""
    _log.out_of_memory = call


def silence_logging() -> None:
    """From now on this process says nothing: what runs in it is simulated."""
    _log.least = _NOTHING


@contextmanager
def kept_events() -> Iterator[list[Facts]]:
    """Everything that is logged meanwhile, in a list and nowhere else; then it is as before."""
    before = _log.least, _log.take
    events: list[Facts] = []
    _log.least, _log.take = 0, events.append
    try:
        yield events
    finally:
        _log.least, _log.take = before


class Logger:
    """Writes events of one component."""

    def __init__(self, component: str) -> None:
        self._component = component

    def debug(self, event: str, **facts: object) -> None:
        """For whoever looks for a defect."""
        self._write("debug", event, facts)

    def info(self, event: str, **facts: object) -> None:
        """What an operator wants to read afterwards."""
        self._write("info", event, facts)

    def warning(self, event: str, **facts: object) -> None:
        """Something is not as it should be, and the process copes."""
        self._write("warning", event, facts)

    def error(self, event: str, **facts: object) -> None:
        """Something failed for good. ``exc_info`` adds a traceback."""
        self._write("error", event, facts)

    def _write(self, level: str, event: str, facts: Facts) -> None:
        if LEVELS[level] < _log.least:
            return
        try:
            trace = _traceback(facts.pop("exc_info", None))
            if trace:
                facts["exception"] = trace
            _log.take(_timed({"component": self._component, **facts, "event": event}, level))
        except MemoryError:  # the line is lost, and not what its writer does next
            _log.out_of_memory()


def get_logger(component: str) -> Logger:
    """A logger whose lines name their component."""
    return Logger(component)


def _timed(facts: Facts, level: str) -> Facts:
    now = datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
    return {**facts, "level": level, "time": now}


def _traceback(error: object) -> str:
    """Of an exception, or of the one that is being handled where ``error`` is True."""
    if error is True:
        error = sys.exc_info()[1]
    elif isinstance(error, tuple):
        error = error[1]
    if not isinstance(error, BaseException):
        return ""
    if isinstance(error, MemoryError):
        _log.out_of_memory()
    import traceback

    return "".join(traceback.format_exception(error)).rstrip("\n")


def _json(event: Facts) -> str:
    import json

    return json.dumps(event, default=repr)


def _text(event: Facts) -> str:
    event = dict(event)
    time = event.pop("time", "")
    level = str(event.pop("level", "")).upper()
    component = event.pop("component", "-")
    message = event.pop("event", "")
    trace = event.pop("exception", None)
    facts = "".join(f" {key}={_text_value(value)}" for key, value in event.items())
    line = f"{time} {level:<7} {component}: {message}{facts}"
    return f"{line}\n{trace}" if trace else line


def _text_value(value: object) -> str:
    text = str(value)
    if not text or not text.isprintable() or any(c in text for c in " \"'="):
        return '"' + "".join(map(_escaped, text)) + '"'
    return text


def _escaped(character: str) -> str:
    """As between quotation marks: what controls a terminal, or ends the line, is written out."""
    if character in '\\"':
        return f"\\{character}"
    return character if character.isprintable() else character.encode("unicode_escape").decode()
