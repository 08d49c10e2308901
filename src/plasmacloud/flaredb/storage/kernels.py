"""Loops over samples, compiled by numba when they are imported. They hold no GIL, and check no bounds."""

from collections.abc import Callable
from typing import Any, TypeVar, cast

import numba
import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
F = TypeVar("F", bound=Callable[..., Any])
_OPTIONS: dict[str, Any] = {"nogil": True, "error_model": "numpy", "_nrt": False}
"""They allocate nothing, and so need not count references, which would cost more than their work."""
STALE_BITS = 0x7FF0000000000002
"""The NaN by which Prometheus says that a series has ended."""


def kernel(*arguments: str) -> Callable[[F], F]:
    """``int64`` is a number, ``int64[]`` an array that is read, ``int64[]!`` one that is written."""

    def kind(text: str) -> Any:
        element = getattr(numba.types, text.partition("[")[0])
        return numba.types.Array(element, 1, "C", readonly="!" not in text) if "[" in text else element

    def build(function: F) -> F:
        signature = [tuple(map(kind, arguments))]
        try:
            return cast(F, numba.njit(signature, **_OPTIONS, cache=True)(function))
        except (RuntimeError, OSError):  # there is no place for a cache
            return cast(F, numba.njit(signature, **_OPTIONS)(function))

    return build


def helper(function: F) -> F:
    """A part of the kernels of its own file: their cache knows of no change in another."""
    return cast(F, numba.njit(**_OPTIONS, forceinline=True)(function))


@kernel("int32[]", "int64[]", "int32[]", "int64", "int64", "int64[]!")
def count_rows(ids: Array, times: Array, row_of: Array, start: int, end: int, counts: Array) -> int:
    """Add up the samples of each row, and of all. ``row_of``: by ID; -1 for those that are not wanted."""
    total = 0
    for at in range(len(ids)):
        row = row_of[ids[at]]
        if row >= 0 and start <= times[at] <= end:
            counts[row] += 1
            total += 1
    return total


@kernel("int32[]", "int64[]", "float64[]", "int32[]", "int64", "int64", "int64[]!", "int64[]!", "float64[]!")
def scatter(
    ids: Array,
    times: Array,
    values: Array,
    row_of: Array,
    start: int,
    end: int,
    free: Array,
    to_times: Array,
    to_values: Array,
) -> None:
    """Copy what `count_rows` has counted. ``free``: the next place of each row."""
    for at in range(len(ids)):
        row = row_of[ids[at]]
        if row >= 0 and start <= times[at] <= end:
            place = free[row]
            to_times[place] = times[at]
            to_values[place] = values[at]
            free[row] = place + 1


@kernel("int64[]", "int64[]", "boolean[]!")
def find_disorder(offsets: Array, times: Array, disordered: Array) -> None:
    """The rows whose times do not strictly rise."""
    for row in range(len(offsets) - 1):
        found, before = False, -(2**62)
        for at in range(np.uint64(offsets[row]), np.uint64(offsets[row + 1])):
            found |= times[at] <= before
            before = times[at]
        disordered[row] = found
