"""Lossless compression of a group of series, before general-purpose compression.

A group has four streams of zigzag varints, so that each can get its own entropy coding:

- heads, for each series: the difference of its ID, its sample count, and the description of its two columns;
- the residuals of the timestamps;
- the residuals of the values, which are first scaled to integers by a power of ten;
- corrections, for the values that scaling does not reproduce exactly: the position, and the difference of the bits.

A column of integers is described by its first element, the common divisor of its differences, the typical difference
and the size of its residuals, which is 0 if all differences are typical. Values that are not decimals are encoded by
their bit patterns. Integer overflow is intended.
"""

from typing import Any, Final

import numpy as np

from plasmacloud.flaredb.storage.native import Array, helper, kernel, unordered_helper

BYTES_PER_SAMPLE: Final = 120
"""An upper bound on the size of each stream."""
_DIGITS: Final = 12
_BITS: Final = _DIGITS + 1
"""The exponent that marks values encoded by their bit patterns."""
_POWERS: Final = 10.0 ** np.arange(_BITS + 1)


@helper
def _put(stream: Array, at: int, number: Any) -> int:
    rest = np.uint64(np.int64(number) << 1 ^ np.int64(number) >> 63)
    while rest > np.uint64(127):
        stream[at] = rest & np.uint64(127) | np.uint64(128)
        rest, at = rest >> np.uint64(7), at + 1
    stream[at] = rest
    return at + 1


@helper
def _get(stream: Array, at: int) -> tuple[Any, int]:
    byte, shift = np.uint64(stream[np.uint64(at)]), np.uint64(7)
    rest = byte & np.uint64(127)
    while byte > np.uint64(127):
        at += 1
        byte = np.uint64(stream[np.uint64(at)])
        rest, shift = rest | (byte & np.uint64(127)) << shift, shift + np.uint64(7)
    return np.int64(rest >> np.uint64(1)) ^ -np.int64(rest & np.uint64(1)), at + 1


@helper
def _is_decimal(value: float, exponent: int) -> bool:
    """Return whether a value has at most this many decimals, apart from rounding errors."""
    scaled = value * _POWERS[exponent]
    return bool(abs(scaled) < (1e14 if exponent else 4e18) and abs(scaled - np.rint(scaled)) <= abs(scaled) * 4e-16)


@helper
def _exponent(values: Array) -> int:
    exponent = others = 0
    for value in values:
        wanted = exponent
        while wanted < _BITS and not _is_decimal(value, wanted):
            wanted += 1
        exponent, others = (wanted, others) if wanted < _BITS else (exponent, others + 1)
        if others > len(values) // 4:
            return _BITS
    return exponent


@unordered_helper
def _typical_step(numbers: Array) -> float:
    """Return the mean difference without outliers, so that counter resets and gaps do not shift it."""
    steps = len(numbers) - 1
    mean, spread, total, usual = (float(numbers[steps]) - float(numbers[0])) / steps, 0.0, 0.0, 0.0
    for each in range(steps):
        spread += abs(numbers[each + 1] - numbers[each] - mean)
    limit = 4 * spread / steps
    for each in range(steps):
        step = float(numbers[each + 1] - numbers[each])
        total += step if abs(step - mean) <= limit else 0.0
        usual += 1.0 if abs(step - mean) <= limit else 0.0
    return total / usual if usual and abs(total / usual) < 4e18 else 0.0


@helper
def _put_column(numbers: Array, before: Any, heads: Array, head: int, stream: Array, at: int) -> tuple[int, int]:
    """Encode integers, and return the next positions in ``heads`` and ``stream``."""
    steps, start = len(numbers) - 1, at
    least = most = numbers[min(1, steps)] - numbers[0]
    for each in range(steps):
        step = numbers[each + 1] - numbers[each]
        least, most = min(least, step), max(most, step)
    divisor, typical, varying = np.int64(0), least, steps if least != most else 0
    for each in range(varying if least > -4e18 and most < 4e18 else 0):
        rest = abs(numbers[each + 1] - numbers[each])
        while rest:
            divisor, rest = rest, divisor % rest
        if divisor == 1:
            break
    divisor = max(divisor, np.int64(1))
    if varying:
        typical = np.int64(np.rint(_typical_step(numbers) / divisor))
    for each in range(varying):
        step = numbers[each + 1] - numbers[each]
        at = _put(stream, at, (step if divisor == 1 else step // divisor) - typical)
    head = _put(heads, _put(heads, head, numbers[0] - before), divisor)
    return _put(heads, _put(heads, head, typical), at - start), at


@helper
def _read_column(heads: Array, head: int) -> tuple[Any, Any, Any, Any, int]:
    first, head = _get(heads, head)
    divisor, head = _get(heads, head)
    typical, head = _get(heads, head)
    size, head = _get(heads, head)
    return first, divisor, typical, size, head


@helper
def _get_column(
    number: Any, divisor: Any, typical: Any, size: Any, short: bool, stream: Array, at: int, numbers: Array
) -> None:
    """Decode the beginning of a column into ``numbers``. In a ``short`` column, every residual has one byte."""
    numbers[0] = number
    if size == 0:
        for each in range(len(numbers)):
            numbers[each] = number + each * typical * divisor
    elif short:
        for each in range(len(numbers) - 1):
            byte = np.int64(stream[np.uint64(at + each)])
            number += ((byte >> 1 ^ -(byte & 1)) + typical) * divisor
            numbers[np.uint64(each + 1)] = number
    else:
        for each in range(1, len(numbers)):
            residual, at = _get(stream, at)
            number += (residual + typical) * divisor
            numbers[np.uint64(each)] = number


@kernel("int32[]", "int64[]", "float64[]", "int64[]", "int64[]!", *["uint8[]!"] * 4, "int64[]!")
def encode_group(
    ids: Array,
    times: Array,
    values: Array,
    bits: Array,
    scratch: Array,
    heads: Array,
    time_stream: Array,
    value_stream: Array,
    corrections: Array,
    sizes: Array,
) -> None:
    """Encode samples sorted by ID and time. ``bits`` is a view of ``values``; ``sizes`` receives the streams' sizes."""
    lo = head = time_at = value_at = correction_at = 0
    last_id = last_time = np.int64(0)
    while lo < len(ids):
        hi = lo + 1
        while hi < len(ids) and ids[hi] == ids[lo]:
            hi += 1
        exponent, number, corrected = _exponent(values[lo:hi]), np.int64(0), correction_at
        for at in range(lo, hi):
            if exponent == _BITS:
                number = bits[at]
            else:
                if _is_decimal(values[at], exponent):
                    number = np.int64(np.rint(values[at] * _POWERS[exponent]))
                error = bits[at] - np.float64(number / _POWERS[exponent]).view(np.int64)
                if error:
                    correction_at = _put(corrections, _put(corrections, correction_at, at - lo), error)
            scratch[at] = number
        head = _put(heads, _put(heads, head, ids[lo] - last_id), hi - lo)
        head = _put(heads, _put(heads, head, exponent), correction_at - corrected)
        head, time_at = _put_column(times[lo:hi], last_time, heads, head, time_stream, time_at)
        head, value_at = _put_column(scratch[lo:hi], np.int64(0), heads, head, value_stream, value_at)
        last_id, last_time, lo = np.int64(ids[lo]), times[lo], hi
    sizes[0], sizes[1], sizes[2], sizes[3] = head, time_at, value_at, correction_at


@helper
def _after(times: Array, at: int, time: Any, guess: int) -> int:
    """Return the first index from ``at`` on whose timestamp exceeds ``time``. It is usually ``guess`` further on."""
    if guess > 0 and at + guess <= len(times) and times[np.uint64(at + guess - 1)] <= time:
        at += guess
    while at < len(times) and times[np.uint64(at)] <= time:
        at += 1
    return at


@helper
def _keep_in_span(times: Array, bits: Array, start: int, end: int, every: int, width: int) -> int:
    """Move the samples of a `TimeSpan` to the front, a window at a time, and count them. None may be after its end."""
    at, kept, skipped, taken = _after(times, 0, start - 1, 0), 0, 0, 0
    while at < len(times):
        lo, hi = at, len(times)
        if every:
            window_end = end - (end - times[at]) // every * every
            lo = _after(times, at, window_end - width, skipped - 1)
            hi = _after(times, lo, window_end, taken - 1)
        for each in range(hi - lo if kept < lo else 0):
            times[np.uint64(kept + each)] = times[np.uint64(lo + each)]
            bits[np.uint64(kept + each)] = bits[np.uint64(lo + each)]
        at, kept, skipped, taken = hi, kept + hi - lo, lo - at, hi - lo
    return kept


@kernel(*["uint8[]"] * 4, "boolean[]", *["int64"] * 4, "int32[]!", "int64[]!", "int64[]!")
def decode_group(
    heads: Array,
    time_stream: Array,
    value_stream: Array,
    corrections: Array,
    wanted: Array,
    start: int,
    end: int,
    every: int,
    width: int,
    ids: Array,
    times: Array,
    bits: Array,
) -> int:
    """Decode the samples of the ``wanted`` IDs that are in the `TimeSpan`, and return their number.

    The streams must have passed their checksum, and the outputs must have room for the whole group.
    """
    used = head = time_at = value_at = correction_at = 0
    series = first_time = np.int64(0)
    while head < len(heads):
        id_step, head = _get(heads, head)
        count, head = _get(heads, head)
        exponent, head = _get(heads, head)
        correction_size, head = _get(heads, head)
        time_step, time_divisor, interval, time_size, head = _read_column(heads, head)
        first, divisor, typical, value_size, head = _read_column(heads, head)
        series, first_time = series + id_step, first_time + time_step
        if series < len(wanted) and wanted[series] and first_time <= end:
            own_times, short = times[used : used + count], time_size == count - 1
            _get_column(first_time, time_divisor, interval, time_size, short, time_stream, time_at, own_times)
            short, count = value_size == count - 1, _after(own_times, 0, end, count)
            own_times, own_bits = own_times[:count], bits[used : used + count]
            _get_column(first, divisor, typical, value_size, short, value_stream, value_at, own_bits)
            if not correction_size:  # Corrections refer to the original positions.
                count = _keep_in_span(own_times, own_bits, start, end, every, width)
            power = _POWERS[exponent]
            for each in range(0 if exponent == _BITS else count):
                own_bits[each] = np.float64(own_bits[each] / power).view(np.int64)
            at = correction_at
            while at < correction_at + correction_size:
                place, at = _get(corrections, at)
                error, at = _get(corrections, at)
                if place < count:
                    own_bits[place] += error
            if correction_size:
                count = _keep_in_span(own_times, own_bits, start, end, every, width)
            for each in range(count):
                ids[np.uint64(used + each)] = series
            used += count
        time_at, value_at, correction_at = time_at + time_size, value_at + value_size, correction_at + correction_size
    return used
