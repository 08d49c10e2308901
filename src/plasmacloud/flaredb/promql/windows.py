"""Compiled PromQL functions on range vectors. A window includes its end and excludes its start."""

import math
from typing import Final

import numpy as np

from plasmacloud.flaredb.storage.native import Array, helper, kernel, unordered_helper

LAST, FIRST, TIME, COUNT, PRESENT, SUM, AVG, MIN, MAX, STDVAR, STDDEV, CHANGES, RESETS = range(13)
RATE, INCREASE, DELTA, IRATE, IDELTA, DERIV, PREDICT = range(13, 20)  # these need two samples
OVER_TIME: Final = {
    "last": LAST,
    "first": FIRST,
    "count": COUNT,
    "present": PRESENT,
    "sum": SUM,
    "avg": AVG,
    "min": MIN,
    "max": MAX,
    "stdvar": STDVAR,
    "stddev": STDDEV,
}
FUNCTIONS: Final = {
    **{f"{name}_over_time": code for name, code in OVER_TIME.items()},
    "changes": CHANGES,
    "resets": RESETS,
    "rate": RATE,
    "increase": INCREASE,
    "delta": DELTA,
    "irate": IRATE,
    "idelta": IDELTA,
    "deriv": DERIV,
    "predict_linear": PREDICT,
}


@helper
def _total(values: Array, lo: int, hi: int, scale: float) -> float:
    """Return the sum of a scaled slice, using Neumaier's compensated summation."""
    total = lost = 0.0
    for at in range(lo, hi):
        value = values[at] * scale
        after = total + value
        lost += (total - after) + value if abs(total) >= abs(value) else (value - after) + total
        total = after
    return total + lost if math.isfinite(total) else total


@helper
def _statistic(code: int, values: Array, lo: int, hi: int) -> float:
    result: float = values[lo]
    if MIN <= code <= MAX:
        for at in range(lo, hi):
            if math.isnan(result) or (values[at] < result if code == MIN else values[at] > result):
                result = values[at]
    elif code == SUM:
        result = _total(values, lo, hi, 1.0)
    elif code == AVG:
        result = _total(values, lo, hi, 1.0) / (hi - lo)
        if not math.isfinite(result):  # the sum may overflow where the mean does not
            result = _total(values, lo, hi, 1.0 / (hi - lo))
    elif code >= CHANGES:
        result = 0.0
        for at in range(lo + 1, hi):
            old, new = values[at - 1], values[at]
            result += new < old if code == RESETS else new != old and not (math.isnan(old) and math.isnan(new))
    else:
        mean = squares = 0.0
        for at in range(lo, hi):
            off = values[at] - mean
            mean += off / (at - lo + 1)
            squares += off * (values[at] - mean)
        result = squares / (hi - lo) if code == STDVAR else math.sqrt(squares / (hi - lo))
    return result


@unordered_helper
def _lost_in_resets(values: Array, lo: int, hi: int) -> float:
    lost = 0.0
    for at in range(lo, hi - 1):
        before = values[np.uint64(at)]
        lost += before if values[np.uint64(at + 1)] < before else 0.0
    return lost


@helper
def _extrapolated(code: int, times: Array, values: Array, lo: int, hi: int, end: int, width: int) -> float:
    """Return the increase, rate or delta, extrapolated to the edges of the window.

    If the series begins or ends inside the window, it is extrapolated by only half a sample interval. A counter is
    never extrapolated below zero.
    """
    first, last = np.uint64(lo), np.uint64(hi - 1)
    rise: float = values[last] - values[first]
    if code != DELTA:
        rise += _lost_in_resets(values, lo, hi)
    covered = float(times[last] - times[first])
    interval = covered / (hi - lo - 1)
    left, right = float(times[first] - end + width), float(end - times[last])
    left = left if left < 1.1 * interval else interval / 2
    right = right if right < 1.1 * interval else interval / 2
    if code != DELTA and rise > 0 and values[first] >= 0:
        left = min(left, covered * (values[first] / rise))
    stretch = (covered + left + right) / covered
    return rise * (stretch / (width / 1000) if code == RATE else stretch)


@helper
def _line(code: int, times: Array, values: Array, lo: int, hi: int, at_ms: float) -> float:
    """Fit a least-squares line and return its slope per second, or its value at ``at_ms``."""
    mean_x = mean_y = xx = xy = 0.0
    for at in range(lo, hi):
        mean_x += (times[at] - times[lo]) / 1000
        mean_y += values[at] - values[lo]
    mean_x, mean_y = mean_x / (hi - lo), mean_y / (hi - lo)
    for at in range(lo, hi):
        x = (times[at] - times[lo]) / 1000 - mean_x
        xx += x * x
        xy += x * (values[at] - values[lo] - mean_y)
    return xy / xx if code == DERIV else float(values[lo] + mean_y + xy / xx * ((at_ms - times[lo]) / 1000 - mean_x))


@helper
def _behind(times: Array, at: int, last: int, time: int, stride: int) -> int:
    """Return the index of the first sample after ``time``. ``stride``, the previous advance, is the first guess."""
    if at + stride <= last and times[np.uint64(at + stride - 1)] <= time:
        at += stride
    while at < last and times[np.uint64(at)] <= time:
        at += 1
    return at


@kernel("int64", "int64[]", "int64[]", "float64[]", "int64[]", "int64", "float64[]", "float64[]!", "boolean[]!")
def slide(
    code: int,
    offsets: Array,
    times: Array,
    values: Array,
    ends: Array,
    width: int,
    at_ms: Array,
    results: Array,
    present: Array,
) -> None:
    """Evaluate a range function for every series and window.

    ``ends`` must be non-decreasing. ``at_ms`` holds each window's target time for ``predict_linear``.
    """
    for row in range(len(offsets) - 1):
        lo = hi = offsets[row]
        last, stride = offsets[row + 1], 1
        for step in range(len(ends)):
            end, place = ends[step], row * len(ends) + step
            if lo == hi and (hi == last or times[hi] > end):  # Most windows of a short-lived series are empty.
                continue
            before, hi = hi, _behind(times, hi, last, end, stride)
            lo, stride = _behind(times, lo, hi, end - width, stride), max(1, hi - before)
            if hi - lo < (2 if code >= RATE else 1):
                continue
            present[place] = True
            if code <= FIRST:
                results[place] = values[hi - 1 if code == LAST else lo]
            elif code <= PRESENT:
                results[place] = times[hi - 1] / 1000 if code == TIME else hi - lo if code == COUNT else 1
            elif code < RATE:
                results[place] = _statistic(code, values, lo, hi)
            elif code <= DELTA:
                results[place] = _extrapolated(code, times, values, lo, hi, end, width)
            elif code <= IDELTA:
                rise = values[hi - 1] - (0.0 if code == IRATE and values[hi - 1] < values[hi - 2] else values[hi - 2])
                results[place] = rise / ((times[hi - 1] - times[hi - 2]) / 1000) if code == IRATE else rise
            else:
                results[place] = _line(code, times, values, lo, hi, at_ms[step])


@kernel("int64", "int64[]", "int64[]", "float64[]", "boolean[]", "int64", "float64[]!", "float64[]!", "boolean[]!")
def across(
    code: int,
    offsets: Array,
    rows: Array,
    values: Array,
    there: Array,
    steps: int,
    scratch: Array,
    results: Array,
    present: Array,
) -> None:
    """Aggregate (COUNT to STDDEV) the series of each group at every step.

    ``offsets`` delimits the groups in ``rows``.
    """
    for group in range(len(offsets) - 1):
        for step in range(steps):
            size, place = 0, group * steps + step
            for at in range(offsets[group], offsets[group + 1]):
                scratch[size] = values[rows[at] * steps + step]
                size += there[rows[at] * steps + step]
            if size:
                present[place] = True
                results[place] = size if code == COUNT else 1 if code == PRESENT else _statistic(code, scratch, 0, size)


@kernel("int64[]", "int64[]", "float64[]", "boolean[]", "float64[]!", "float64[]!", "boolean[]!")
def sum_across(
    offsets: Array, rows: Array, values: Array, there: Array, lost: Array, results: Array, present: Array
) -> None:
    """Compute `across` for SUM in memory order. ``lost`` is scratch space with one number per step."""
    steps = len(lost)
    for group in range(len(offsets) - 1):
        lost[:] = 0.0
        for at in range(offsets[group], offsets[group + 1]):
            first = rows[at] * steps
            for step in range(steps):
                cell, place = np.uint64(first + step), np.uint64(group * steps + step)
                total, value = results[place], values[cell] if there[cell] else 0.0
                results[place] = after = total + value
                lost[step] += (total - after) + value if abs(total) >= abs(value) else (value - after) + total
                present[place] |= there[cell]
        for step in range(steps):
            if math.isfinite(results[group * steps + step]):
                results[group * steps + step] += lost[step]
