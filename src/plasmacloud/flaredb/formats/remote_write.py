"""A compiled decoder for Prometheus remote write 1 and 2.

The kernels have no automatic bounds checks, so every length is checked against its enclosing message and every output
against its buffer size.
"""

from typing import Final, NamedTuple

import numpy as np

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.formats.histograms import accept_histogram
from plasmacloud.flaredb.labels import NAME, label_value
from plasmacloud.flaredb.storage.key_index import PackedKeys
from plasmacloud.flaredb.storage.native import Array, helper, kernel
from plasmacloud.flaredb.storage.samples import PackedBatch, SampleRun, make_batch, only_floats

MAX_SAMPLES: Final = 1_000_000
_MAX_KEY_BYTES: Final = 64 << 20
_BROKEN, _NO_TEXT, _NO_ROOM = -1, -2, -3
_PROBLEMS: Final = {
    _BROKEN: "the body is not a valid protobuf message",
    _NO_TEXT: "a label is not UTF-8",
    _NO_ROOM: f"the request exceeds {MAX_SAMPLES} samples or {_MAX_KEY_BYTES} bytes of labels",
}
_EXEMPLARS: Final = "the samples were written, but exemplars are not supported: set send_exemplars to false"


class RemoteWrite(NamedTuple):
    """A decoded request. ``not_kept`` tells the sender about data that is not stored.

    ``histograms`` has the series number and the message of each native histogram; see `with_histograms`.
    """

    batch: PackedBatch
    not_kept: str
    histograms: list[tuple[int, bytes]]


def read_remote_write(data: bytes | memoryview, *, second: bool) -> RemoteWrite:
    """Decode a request, except for its native histograms.

    ``second`` selects version 2, which forbids reporting success when exemplars are dropped. Version 1 labels stay in
    wire format, which is enough to look up a known series. They are decoded, and may raise `BadData`, only when a key
    is requested.
    """
    wire, room = np.frombuffer(data, np.uint8), min(MAX_SAMPLES, len(data) // 2)
    text, tally = np.empty(_MAX_KEY_BYTES if second else 0, np.uint8), np.zeros(3, np.int64)
    ids, times, values = np.empty(room, np.int32), np.empty(room, np.int64), np.empty(room)
    symbols, spans = np.empty(len(data) if second else 0, np.int32), np.empty(2 * room, np.int64)
    symbols, places = symbols[: _scan_symbols(wire, symbols) if second else 0], np.empty(0, np.int64)
    series = _checked(_scan(wire, second, symbols, text, spans, ids, times, values.view(np.uint8), places, tally))
    if tally[1]:  # Scan again, with room for the positions of the histograms.
        places, tally = (
            np.empty(3 * _checked(tally[1] if tally[1] <= MAX_SAMPLES else _NO_ROOM), np.int64),
            np.zeros(3, np.int64),
        )
        _scan(wire, second, symbols, text, spans, ids, times, values.view(np.uint8), places, tally)
    (samples, _, exemplars), spans = tally.tolist(), spans[: 2 * series].copy()
    keys = PackedKeys(text, spans) if second else PackedKeys(wire, spans, _read_labels)
    run = SampleRun(ids[:samples].copy(), times[:samples].copy(), only_floats(values[:samples].copy()))
    histograms = [(number, bytes(data[first:end])) for number, first, end in places.reshape(-1, 3).tolist()]
    return RemoteWrite(PackedBatch(keys, run), _EXEMPLARS if exemplars else "", histograms)


def with_histograms(request: RemoteWrite) -> RemoteWrite:
    """Validate a request's native histograms and add the valid ones to its batch. This is slow enough for a thread."""
    (keys, run), not_kept, numbers, samples = request.batch, request.not_kept, [], []
    for number, message in request.histograms:
        try:
            samples.append((b"", *accept_histogram(message)))
            numbers.append(number)
        except BadData as error:
            not_kept = f"{label_value(keys[number], NAME)[:200].decode(errors='replace')}: {error}"
    more = make_batch(samples).run._replace(ids=np.array(numbers, np.int32))
    ids, times, values = map(np.concatenate, zip(run[:3], more[:3], strict=True))
    return RemoteWrite(PackedBatch(keys, SampleRun(ids, times, values, more.histograms)), not_kept, [])


def _read_labels(wire: Array) -> bytes:
    text = np.empty(len(wire), np.uint8)
    return text[: _checked(_scan_labels(wire, text))].tobytes()


def _checked(result: int) -> int:
    if result < 0:
        raise BadData(_PROBLEMS[result])
    return result


@helper
def _varint(wire: Array, at: int, end: int) -> tuple[int, int]:
    """Return a varint and the next offset, which is beyond ``end`` if the varint is malformed."""
    value = shift = 0
    while at < end and shift < 64:
        byte = np.int64(wire[np.uint64(at)])
        value |= (byte & 0x7F) << shift  # type: ignore[assignment]
        at, shift = at + 1, shift + 7
        if byte < 0x80:
            return value, at
    return 0, end + 1


@helper
def _field(wire: Array, at: int, end: int) -> tuple[int, int, int]:
    """Return a field's tag (`_BROKEN` if malformed), its number or the start of its bytes, and the next offset."""
    if at + 2 <= end:  # fast path for short strings and messages
        tag, length = int(wire[np.uint64(at)]), int(wire[np.uint64(at + 1)])
        if (tag == 0x0A or tag == 0x12) and length < 0x80 and at + 2 + length <= end:
            return tag, at + 2, at + 2 + length
    tag, at = _varint(wire, at, end)
    kind = tag & 7
    length = 8 if kind == 1 else 4 if kind == 5 else -1
    value = at
    if kind == 0:
        (value, at), length = _varint(wire, at, end), 0
    elif kind == 2:
        length, at = _varint(wire, at, end)
        value = at
    if tag < 8 or length < 0 or length > end - at:
        return _BROKEN, 0, end
    return tag, value, at + length


@helper
def _copy(wire: Array, first: int, end: int, mark: int, text: Array, used: int) -> int:
    """Append a marker byte and a label name or value to ``text``. Return the bytes used, or an error code.

    An error code in ``used`` is passed through.
    """
    if used < 0:
        return used
    if used + end - first >= len(text):
        return _NO_ROOM
    text[used] = mark
    for at in range(first, end):
        used += 1
        byte = wire[np.uint64(at)]
        if byte >= 0xFD:
            return _NO_TEXT
        text[np.uint64(used)] = byte
    return used + 1


@helper
def _label(wire: Array, at: int, end: int, text: Array, used: int) -> int:
    name = name_end = value = value_end = 0
    while at < end:
        tag, first, at = _field(wire, at, end)
        if tag == _BROKEN:
            return _BROKEN
        if tag == 0x0A:
            name, name_end = first, at
        elif tag == 0x12:
            value, value_end = first, at
    return _copy(wire, value, value_end, 0xFF, text, _copy(wire, name, name_end, 0xFD, text, used))


@helper
def _symbol(wire: Array, symbols: Array, number: int, count: int, text: Array, used: int) -> int:
    if not 0 <= number < len(symbols) // 2:
        return _BROKEN
    return _copy(wire, symbols[2 * number], symbols[2 * number + 1], 0xFF if count % 2 else 0xFD, text, used)


@helper
def _sample(wire: Array, at: int, end: int, place: int, times: Array, values: Array) -> bool:
    times[place], value = 0, -1
    while at < end:
        tag, found, at = _field(wire, at, end)
        if tag == _BROKEN:
            return False
        if tag == 0x09:
            value = found
        elif tag == 0x10:
            times[place] = found
    for byte in range(8):
        values[np.uint64(8 * place + byte)] = 0 if value < 0 else wire[np.uint64(value + byte)]
    return True


@kernel("uint8[]", "uint8[]!")
def _scan_labels(wire: Array, text: Array) -> int:
    """Build a series key from complete fields of a version 1 series and return its length."""
    at = used = 0
    while at < len(wire):
        tag, first, at = _field(wire, at, len(wire))
        if tag == 0x0A:
            used = _label(wire, first, at, text, used)
    return used


@kernel("uint8[]", "int32[]!")
def _scan_symbols(wire: Array, symbols: Array) -> int:
    """Store the start and end of each symbol. The output fits, because a symbol takes at least two bytes."""
    at = used = 0
    while at < len(wire):
        tag, first, at = _field(wire, at, len(wire))
        if tag == 0x22:
            symbols[used], symbols[used + 1] = first, at
            used += 2
    return used


@kernel(
    "uint8[]", "boolean", "int32[]", "uint8[]!", "int64[]!", "int32[]!", "int64[]!", "uint8[]!", "int64[]!", "int64[]!"
)
def _scan(
    wire: Array,
    second: bool,
    symbols: Array,
    text: Array,
    spans: Array,
    ids: Array,
    times: Array,
    values: Array,
    histograms: Array,
    tally: Array,
) -> int:
    """Decode a request and return the number of series, or an error code.

    ``spans`` receives the position of each series' labels in ``wire`` or ``text``. ``tally`` receives the numbers of
    samples, histograms and version 2 exemplars, and ``histograms`` the series, start and end of as many as fit.
    """
    end = used = series = samples = 0
    while end < len(wire):
        tag, at, end = _field(wire, end, len(wire))
        if tag == _BROKEN or tag == (0x0A if second else 0x2A):  # a series of the other version
            return _BROKEN
        if tag != (0x2A if second else 0x0A):
            continue
        references, labels = 0, used if second else -1
        while at < end:
            field = at
            tag, first, at = _field(wire, at, end)
            if tag == 0x0A and not second:
                labels, used = field if labels < 0 else labels, at
            elif tag == 0x12:
                if samples == len(ids):
                    return _NO_ROOM
                if not _sample(wire, first, at, samples, times, values):
                    return _BROKEN
                ids[samples] = series
                samples += 1
            elif tag == 0x0A:
                while first < at:
                    number, first = _varint(wire, first, at)
                    used = _symbol(wire, symbols, number if first <= at else -1, references, text, used)
                    references += 1
            elif tag == 0x08 and second:
                used = _symbol(wire, symbols, first, references, text, used)
                references += 1
            elif tag == (0x1A if second else 0x22):
                if 3 * tally[1] < len(histograms):
                    histograms[3 * tally[1]], histograms[3 * tally[1] + 1] = series, first
                    histograms[3 * tally[1] + 2] = at
                tally[1] += 1
            elif tag == 0x22:
                tally[2] += 1
            elif tag == _BROKEN:
                return _BROKEN
        if references % 2 or used < 0 or 2 * series == len(spans):
            return _BROKEN if references % 2 else used if used < 0 else _NO_ROOM
        spans[2 * series], spans[2 * series + 1] = used if labels < 0 else labels, used
        series += 1
    tally[0] = samples
    return series
