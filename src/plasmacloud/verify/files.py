"""Reading and writing of JSON Lines, the file format of all lab observations.

Each line is one observation. A file is append-only, readable with ``less`` and ``jq``, and decodes into typed structs.
A partial last line, left if the lab was killed while writing, is reported as an error.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TypeVar

import msgspec

from plasmacloud.base.errors import PlasmaError, reported_as

T = TypeVar("T")


class UnreadableEvidence(PlasmaError):
    """An evidence file is missing, truncated or malformed."""


def encode_lines(items: Iterable[object]) -> bytes:
    encoder = msgspec.json.Encoder()
    return encoder.encode_lines(list(items))


def decode_lines(data: bytes, kind: type[T] | object, *, source: str) -> Iterator[T]:
    """Decode JSON lines into ``kind``; ``source`` names the file in the error."""
    decoder: msgspec.json.Decoder[T] = msgspec.json.Decoder(kind)
    for number, line in enumerate(data.splitlines(), start=1):
        if not line:
            continue
        try:
            yield decoder.decode(line)
        except msgspec.DecodeError as error:
            raise UnreadableEvidence(
                f"{source} line {number} cannot be read: {error}",
                hint="the file was truncated or altered; run the scenario again",
            ) from error


def read_lines(path: Path, kind: type[T] | object) -> list[T]:
    """Read all observations in a file. A missing or malformed file raises `UnreadableEvidence`."""
    with reported_as(UnreadableEvidence, f"{path} cannot be read"):
        data = path.read_bytes()
    return list(decode_lines(data, kind, source=path.name))


def read_optional_lines(path: Path, kind: type[T]) -> list[T]:
    """Read a file that only some runs write. Return an empty list if it is absent."""
    return read_lines(path, kind) if path.exists() else []
