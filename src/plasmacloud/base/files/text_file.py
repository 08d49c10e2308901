"""The reader of text files that users write, on any operating system and with any editor."""

import codecs
import os
import sys
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ConfigError

_INVISIBLE: Final = {
    "\xa0": "a non-breaking space",
    "\u202f": "a narrow non-breaking space",
    "\u200b": "a zero-width space",
}
"""Text that is copied from a web page or a word processor often has these."""


def decode_text(data: bytes, *, errors: str = "replace") -> str:
    """Decode UTF-8 (with or without a byte-order mark) or UTF-16 (with one), and normalize line endings.

    Invalid bytes are replaced, or raise `UnicodeDecodeError` with ``errors="strict"``.
    """
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    return data.decode(encoding, errors=errors).replace("\r\n", "\n").replace("\r", "\n")


def invisible_cause(text: str) -> str:
    """Return a clause for a syntax error if the text has a character that only looks like a space, or else nothing."""
    for number, line in enumerate(text.split("\n"), 1):
        for character, name in _INVISIBLE.items():
            if character in line:
                return f"; it contains {name} in line {number}"
    return ""


def read_text_file(path: Path, what: str = "") -> str:
    """Read a user's file, or standard input for ``-``. Raises `ConfigError`, which calls the content ``what``.

    Unlike `decode_text`, this refuses invalid bytes, because a replaced character would change a secret or a script.
    """
    name = f"{what} in {path}" if what else str(path)
    try:
        data = sys.stdin.buffer.read() if str(path) == "-" else path.read_bytes()
        text = decode_text(data, errors="strict")
    except OSError as error:
        raise ConfigError(f"cannot read {name}: {error.strerror}") from error
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise ConfigError(f"cannot read {name}: it is not text in UTF-8 or UTF-16", hint="save the file as UTF-8")
    return text


def expand_path(text: str) -> str:
    """Expand a leading ``~``, which no shell does in files or after ``--flag=``. Raises `ConfigError`."""
    expanded = os.path.expanduser(text)
    if expanded.startswith("~") and not os.path.lexists(expanded):
        raise ConfigError(f"{text!r} names an unknown home directory", hint="write the absolute path")
    return expanded
