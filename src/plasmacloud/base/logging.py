"""Structured logging: an event message with key-value fields.

A server logs to stderr, one event per line, as ``text`` or ``json``. Timestamps are wall-clock UTC with microseconds;
no decision depends on them. A line that cannot be written is dropped (`log_sink`).
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, TextIO

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.log_sink import Lines, StreamLines, stall_proof_standard_error, standard_error

LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40}
FORMATS = ("text", "json")
_NOTHING = 50  # a level that none of our lines has

Facts = dict[str, Any]


class _Log:
    """The process-wide log configuration. By default, warnings and errors go to the current ``sys.stderr``."""

    def __init__(self) -> None:
        self.least = LEVELS["warning"]
        self.take: Callable[[Facts], None] = lambda facts: StreamLines(sys.stderr).write_line(_text(facts))
        self.out_of_memory: Callable[[], None] = lambda: None


_log = _Log()


def configure_logging(
    level: str = "info", format: str = "text", stream: TextIO | None = None, *, survive_stalls: bool = False
) -> None:
    """Set up this process's logs: to ``stream``, or else to standard error.

    With ``survive_stalls``, a log file on a stalled disk does not block the process.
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

    if stream is None and survive_stalls:
        stream = stall_proof_standard_error()
    lines: Lines = standard_error(missing) if stream is None else StreamLines(stream)
    _log.least = LEVELS[level]
    _log.take = lambda facts: lines.write_line(render(facts))


def on_memory_error(call: Callable[[], None]) -> None:
    """Register a callback for any logged `MemoryError`, which a catch-all handler would otherwise treat as a bug."""
    _log.out_of_memory = call


def silence_logging() -> None:
    """Disable all logging in this process, for simulation runs."""
    _log.least = _NOTHING


@contextmanager
def kept_events() -> Iterator[list[Facts]]:
    """Capture all log events in a list instead of writing them, for the duration of the block."""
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
        """Log a detail for debugging."""
        self._write("debug", event, facts)

    def info(self, event: str, **facts: object) -> None:
        """Log an event of interest to operators."""
        self._write("info", event, facts)

    def warning(self, event: str, **facts: object) -> None:
        """Log a problem that the process can handle."""
        self._write("warning", event, facts)

    def error(self, event: str, **facts: object) -> None:
        """Log a permanent failure. ``exc_info`` adds a traceback."""
        self._write("error", event, facts)

    def _write(self, level: str, event: str, facts: Facts) -> None:
        if LEVELS[level] < _log.least:
            return
        try:
            trace = _traceback(facts.pop("exc_info", None))
            if trace:
                facts["exception"] = trace
            _log.take(_timed({"component": self._component, **facts, "event": event}, level))
        except MemoryError:  # drop the line, but let the caller continue
            _log.out_of_memory()


def get_logger(component: str) -> Logger:
    return Logger(component)


def _timed(facts: Facts, level: str) -> Facts:
    now = datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
    return {**facts, "level": level, "time": now}


def _traceback(error: object) -> str:
    """Format the traceback of ``error``, or of the current exception if ``error`` is True."""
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
    """Escape a character for a quoted value, including control characters and line breaks."""
    if character in '\\"':
        return f"\\{character}"
    return character if character.isprintable() else character.encode("unicode_escape").decode()
