"""Loops over samples that numba compiles at import time. They release the GIL and do no bounds checking."""

from collections.abc import Callable
from typing import Any, TypeVar, cast

import numba
import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
F = TypeVar("F", bound=Callable[..., Any])
_OPTIONS: dict[str, Any] = {"nogil": True, "error_model": "numpy", "_nrt": False}
"""Numba options. Kernels allocate nothing, so reference counting, which would dominate their cost, is disabled."""
STALE_BITS = 0x7FF0000000000002
"""The bit pattern of the NaN that Prometheus uses as its stale marker."""
DISORDERED = 2**63 - 1


def kernel(*arguments: str) -> Callable[[F], F]:
    """Return a decorator that compiles a kernel for the given argument types.

    ``int64`` is a scalar, ``int64[]`` a read-only array and ``int64[]!`` a writable array.
    """

    def kind(text: str) -> Any:
        element = getattr(numba.types, text.partition("[")[0])
        return numba.types.Array(element, 1, "C", readonly="!" not in text) if "[" in text else element

    def build(function: F) -> F:
        signature = [tuple(map(kind, arguments))]
        try:
            return cast(F, numba.njit(signature, **_OPTIONS, cache=True)(function))
        except (RuntimeError, OSError):  # no writable cache directory
            return cast(F, numba.njit(signature, **_OPTIONS)(function))

    return build


def helper(function: F) -> F:
    """Compile an inlined helper. Use it only in its own file, since the kernel cache misses changes in other files."""
    return cast(F, numba.njit(**_OPTIONS, forceinline=True)(function))


def unordered_helper(function: F) -> F:
    """Compile a helper whose sums may be reordered, which allows vectorization."""
    return cast(F, numba.njit(**_OPTIONS, forceinline=True, fastmath={"reassoc"})(function))


@helper
def _above(rising: Array, lo: int, hi: int, value: int) -> int:
    """Return the first index whose element exceeds ``value``, or ``hi``. This is fastest near ``lo``."""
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
    """Return the end of the series that starts at ``at``.

    ``guess`` is the previous series' length, and usually right.
    """
    if at + guess < len(ids) and ids[at + guess - 1] == ids[at] != ids[at + guess]:
        return at + guess
    return _above(ids, at, len(ids), ids[at])


@kernel("int32[]", "int64[]", "boolean", "int32[]", "int64", "int64", "int64[]!")
def count_rows(ids: Array, times: Array, ordered: bool, row_of: Array, start: int, end: int, counts: Array) -> int:
    """Add each row's sample count to ``counts`` and return the total. ``row_of`` maps IDs to rows, or to -1 to skip."""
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
    """Copy the samples that `count_rows` counted into the output arrays.

    For each row, ``free`` is the next output position, and ``newest`` is the last timestamp or `DISORDERED`.
    """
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
def decode_deltas(id_steps: Array, time_steps: Array, gone: int, newest: Array, ids: Array, times: Array) -> bool:
    """Decode delta-encoded IDs and timestamps, and update the ``newest`` timestamp of each series.

    Return False, leaving ``newest`` unchanged, if a series is unknown or was removed.
    """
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
    """Move the non-zero integers from ``values`` to ``whole``, leaving zeros behind."""
    for at in range(len(values)):
        number = int(values[at]) if abs(values[at]) < 2.0**62 else 0
        is_whole = number != 0 and number == values[at]
        whole[at], values[at] = (number, 0.0) if is_whole else (0, values[at])
