"""The reader of text files that users write, on any operating system and with any editor."""

import io
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from plasmacloud.base.errors import ConfigError, reported_as


class FileTooLarge(ConfigError):
    """A file exceeds the limit of its reader."""


def decode_text(data: bytes, *, errors: str = "replace") -> str:
    """Decode UTF-8 (with or without a byte-order mark) or UTF-16 (with one), and normalize line endings.

    Invalid bytes are replaced, or raise `UnicodeDecodeError` with ``errors="strict"``.
    """
    import webencodings  # Most commands read no file, and start faster without it.

    return io.StringIO(webencodings.decode(data, webencodings.UTF8, errors)[0], newline=None).read()


def decode_chunks(chunks: Iterable[bytes], *, errors: str) -> Iterator[str]:
    """Decode like `decode_text`, but piece by piece, for a file that may not fit into memory."""
    import webencodings

    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    yield from map(newlines.decode, webencodings.iter_decode(chunks, webencodings.UTF8, errors)[0])
    yield newlines.decode("", final=True)


def read_text_file(path: Path, what: str = "", *, max_bytes: int | None = None, hint: str | None = None) -> str:
    """Read a user's file, or standard input for ``-``. Raises `ConfigError`, which calls the content ``what``.

    Unlike `decode_text`, this refuses invalid bytes, because a replaced character would change a secret or a script.
    ``hint`` says what to do if the file cannot be opened.
    """
    name, size = f"{what} in {path}" if what else str(path), -1 if max_bytes is None else max_bytes + 1
    with reported_as(ConfigError, f"cannot read {name}", hint=hint):
        if str(path) == "-":
            data = sys.stdin.buffer.read(size)
        else:
            with path.open("rb") as file:
                data = file.read(size)
    if max_bytes is not None and len(data) > max_bytes:
        raise FileTooLarge(f"{path} is larger than {max_bytes >> 10} KiB")
    try:
        text = decode_text(data, errors="strict")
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
