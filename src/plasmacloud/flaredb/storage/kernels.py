"""Kernels that count, copy and decode runs of samples."""

import numpy as np

from plasmacloud.flaredb.storage.native import Array, helper, kernel

STALE_BITS = 0x7FF0000000000002
"""The bit pattern of the NaN that Prometheus uses as its stale marker."""
DISORDERED = 2**63 - 1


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


@kernel("int32[]", "int64[]", "int64", "int64", "int64", "uint8[]!")
def cross_off(ids: Array, times: Array, start: int, end: int, left: int, missing: Array) -> int:
    """Clear ``missing`` for each ID that has a sample from ``start`` to ``end``, beginning with the last sample.

    ``left`` is the number of IDs that are missing. The search ends when none is, and returns the new number.
    """
    at = len(ids)
    while left and at:
        at -= 1
        if missing[np.uint32(ids[at])] and start <= times[at] <= end:
            missing[np.uint32(ids[at])] = 0
            left -= 1
    return left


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
