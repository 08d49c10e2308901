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
DISORDERED = 2**63 - 1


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


def unordered_helper(function: F) -> F:
    """One whose sums may be made in any order, and so several terms at a time."""
    return cast(F, numba.njit(**_OPTIONS, forceinline=True, fastmath={"reassoc"})(function))


@helper
def _above(rising: Array, lo: int, hi: int, value: int) -> int:
    """The first place with more than this, or ``hi``. Quick where that is near ``lo``."""
    if lo == hi or rising[hi - 1] <= value:
        return hi
    step = 1
    while lo + step < hi and rising[lo + step] <= value:
        lo, step = lo + step, 4 * step
    hi = min(hi, lo + step)
    while lo < hi:
        middle = (lo + hi) >> 1
        lo, hi = (middle + 1, hi) if rising[middle] <= value else (lo, middle)
    return lo


@helper
def _end_of_series(ids: Array, at: int, guess: int) -> int:
    """Most are as long as the one before."""
    if at + guess < len(ids) and ids[at + guess - 1] == ids[at] != ids[at + guess]:
        return at + guess
    return _above(ids, at, len(ids), ids[at])


@kernel("int32[]", "int64[]", "boolean", "int32[]", "int64", "int64", "int64[]!")
def count_rows(ids: Array, times: Array, ordered: bool, row_of: Array, start: int, end: int, counts: Array) -> int:
    """Add up the samples of each row, and of all. ``row_of``: by ID; -1 for those that are not wanted."""
    total, at, length = 0, 0, 1
    while ordered and at < len(ids):
        row, behind = row_of[ids[at]], _end_of_series(ids, at, length)
        if row >= 0:
            lo = _above(times, at, behind, start - 1)
            found = _above(times, lo, behind, end) - lo
            counts[row] += found
            total += found
        at, length = behind, behind - at
    for each in range(0 if ordered else len(ids)):
        row = row_of[np.uint32(ids[each])]
        if row >= 0 and start <= times[each] <= end:
            counts[np.uint32(row)] += 1
            total += 1
    return total


@kernel(
    "int32[]",
    "int64[]",
    "float64[]",
    "boolean",
    "int32[]",
    "int64",
    "int64",
    "int64[]!",
    "int64[]!",
    "int64[]!",
    "float64[]!",
)
def scatter(
    ids: Array,
    times: Array,
    values: Array,
    ordered: bool,
    row_of: Array,
    start: int,
    end: int,
    free: Array,
    newest: Array,
    to_times: Array,
    to_values: Array,
) -> None:
    """Copy what `count_rows` has counted. Of each row, ``free``: its next place; ``newest``: its last time, or
    `DISORDERED`."""
    at, length = 0, 1
    while ordered and at < len(ids):
        row, behind = row_of[ids[at]], _end_of_series(ids, at, length)
        if row >= 0:
            lo, place = _above(times, at, behind, start - 1), free[row]
            found = _above(times, lo, behind, end) - lo
            for each in range(found):
                to_times[np.uint64(place + each)] = times[np.uint64(lo + each)]
            for each in range(found):
                to_values[np.uint64(place + each)] = values[np.uint64(lo + each)]
            if found:
                free[row], newest[row] = place + found, times[lo + found - 1] if times[lo] > newest[row] else DISORDERED
        at, length = behind, behind - at
    for each in range(0 if ordered else len(ids)):
        row, time = row_of[np.uint32(ids[each])], times[each]
        if row >= 0 and start <= time <= end:
            place = free[row]
            to_times[np.uint64(place)], to_values[np.uint64(place)] = time, values[each]
            free[row], newest[row] = place + 1, time if time > newest[row] else DISORDERED


@kernel("int32[]", "int64[]", "int64", "int64[]!", "int32[]!", "int64[]!")
def take_in(id_steps: Array, time_steps: Array, gone: int, newest: Array, ids: Array, times: Array) -> bool:
    """Add the steps up, and note each series' ``newest`` time. False, and nothing noted: one is unknown, or gone."""
    number = time = 0
    for at in range(len(id_steps)):
        number, time = number + id_steps[at], time + time_steps[at]
        if not 0 <= number < len(newest) or newest[number] == gone:
            return False
        ids[at], times[at] = number, time
    for at in range(len(id_steps)):
        newest[np.uint32(ids[at])] = max(newest[np.uint32(ids[at])], times[at])
    return True


@kernel("float64[]!", "int64[]!")
def move_whole(values: Array, whole: Array) -> None:
    """Whole numbers but zero go over, and leave a zero behind."""
    for at in range(len(values)):
        number = int(values[at]) if abs(values[at]) < 2.0**62 else 0
        is_whole = number != 0 and number == values[at]
        whole[at], values[at] = (number, 0.0) if is_whole else (0, values[at])
