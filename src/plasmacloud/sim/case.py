"""A serialized simulation run: its options and its fault schedule.

A seed reproduces a run only while the code that draws from it is unchanged. Failures that must be kept permanently, and
shrunk failures, are therefore stored as cases.
"""

from pathlib import Path
from typing import TypeVar

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.sim.options import Options, draw_options
from plasmacloud.sim.schedule import Fault, draw_schedule

T = TypeVar("T")


class Case(msgspec.Struct, frozen=True):
    """The options and faults of one run. ``about`` is a human-readable note on the bug that the case exposed."""

    options: Options
    faults: tuple[Fault, ...]
    about: str = ""

    def encode(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"


def case_of_seed(seed: int) -> Case:
    """Return the case that the current code generates from a seed."""
    options = draw_options(seed)
    return Case(options, tuple(draw_schedule(options)))


def read_case(path: Path) -> Case:
    """Read a case file. Raises `ConfigError` if the file is unreadable or invalid."""
    return read_case_as(path, Case)


def read_case_as(path: Path, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    except msgspec.MsgspecError as error:
        raise ConfigError(f"{path} is not a valid simulator case file: {error}") from error
