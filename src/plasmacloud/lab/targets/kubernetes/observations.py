"""The observations of the Kubernetes suite besides the write history, and their evidence file."""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.verify.files import read_lines

FILE: Final = "kubernetes.jsonl"


class Listed(msgspec.Struct, frozen=True, tag="listed"):
    """A consistent list that was sent after the creation of ``key`` had been acknowledged."""

    trial: int
    key: str
    found: bool


class Streamed(msgspec.Struct, frozen=True, tag="streamed"):
    """A streaming list, with the acknowledged objects that it had to contain and did not. ``problem``: it failed."""

    trial: int
    objects: int
    missing: list[str]
    problem: str = ""


class Watched(msgspec.Struct, frozen=True, tag="watched"):
    """An event of the one watch that lasts for the whole run. ``key`` is the message if ``kind`` is ERROR."""

    kind: str
    key: str
    revision: int


class Compacted(msgspec.Struct, frozen=True, tag="compacted"):
    """Whether the API server compacted the store beyond ``revision``, which was written after the trial's fault."""

    trial: int
    revision: int
    done: bool


class CacheReads(msgspec.Struct, frozen=True, tag="cache-reads"):
    """The API server's counts of the consistent lists that its cache served, and that fell back to the store."""

    served: int
    fallen_back: int


Observation = Listed | Streamed | Watched | Compacted | CacheReads


def load(directory: Path) -> list[Observation]:
    """Load the observations; a missing file counts as empty. Raises `UnreadableEvidence`."""
    return read_lines(directory / FILE, Observation) if (directory / FILE).exists() else []
