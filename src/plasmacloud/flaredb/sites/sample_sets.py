"""Pure operations on sets of samples: filtering, matching, ordering and serializing."""

import hashlib
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec
import numpy as np

from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import SeriesSet, is_reference, offsets_of, referenced, rows_of

WINDOW_MS: Final = 600_000
"""How far out of order samples may be sent. Prometheus refuses those that are an hour older than its newest one."""
EMPTY: Final = SeriesSet([], np.zeros(1, np.int64), np.empty(0, np.int64), np.empty(0))


class PackedSet(msgspec.Struct, frozen=True, array_like=True):
    """A `SeriesSet` for MessagePack."""

    keys: list[bytes]
    numbers: bytes
    histograms: list[bytes]

    @classmethod
    def of(cls, samples: SeriesSet) -> "PackedSet":
        return cls(samples.keys, b"".join(each.tobytes() for each in samples[1:4]), [*samples.histograms])

    def unpack(self) -> SeriesSet:
        numbers = np.frombuffer(self.numbers, np.int64).copy()
        times, values = np.split(numbers[len(self.keys) + 1 :], 2)
        return SeriesSet(self.keys, numbers[: len(self.keys) + 1], times, values.view(np.float64), self.histograms)


class Matching(NamedTuple):
    """Masks of our samples that they lack or have with another value, and of their samples that we lack."""

    missing: Array
    different: Array
    extra: Array


def take(samples: SeriesSet, which: Array) -> SeriesSet:
    """Return the samples that a mask or ascending positions select, without the series that are left empty."""
    positions = np.flatnonzero(which) if which.dtype == bool else which
    rows, counts = np.unique(samples.offsets.searchsorted(positions, "right") - 1, return_counts=True)
    keys = [samples.keys[row] for row in rows.tolist()]
    return SeriesSet(keys, offsets_of(counts), samples.times[positions], samples.values[positions], samples.histograms)


def key_at(samples: SeriesSet, position: int) -> bytes:
    return samples.keys[int(samples.offsets.searchsorted(position, "right")) - 1]


def time_windows(samples: SeriesSet) -> Iterator[SeriesSet]:
    """Split samples into parts that each span less than `WINDOW_MS`, oldest first."""
    order, start = np.argsort(samples.times), 0
    times = samples.times[order]
    while start < len(order):
        end = int(times.searchsorted(times[start] + WINDOW_MS))
        yield take(samples, np.sort(order[start:end]))
        start = end


def match(ours: SeriesSet, theirs: SeriesSet) -> Matching:
    """Pair the samples of two sets by series and timestamp, and compare their values bit for bit."""
    numbers: dict[bytes, int] = {}
    series = np.concatenate(
        [
            np.array([numbers.setdefault(key, len(numbers)) for key in each.keys], np.int64)[rows_of(each.offsets)]
            for each in (ours, theirs)
        ]
    )
    times, count = np.concatenate([ours.times, theirs.times]), len(ours.times)
    order = np.lexsort((times, series))
    paired = (np.diff(series[order]) == 0) & (np.diff(times[order]) == 0) & (order[:-1] < count) & (order[1:] >= count)
    our_positions, their_positions = order[:-1][paired], order[1:][paired] - count
    result = Matching(np.ones(count, bool), np.zeros(count, bool), np.ones(len(theirs.times), bool))
    result.missing[our_positions] = result.extra[their_positions] = False
    result.different[our_positions] = _fingerprints(ours)[our_positions] != _fingerprints(theirs)[their_positions]
    return result


def digest(samples: SeriesSet) -> str:
    """Return a hash that does not depend on the order of the series."""
    hasher = hashlib.sha256()
    for key, times, bits in sorted(samples._replace(values=_fingerprints(samples)).each(), key=lambda each: each[0]):
        hasher.update(b"%d %d %b%b%b" % (len(key), len(times), key, times.tobytes(), bits.tobytes()))
    return hasher.hexdigest()


def _fingerprints(samples: SeriesSet) -> Array:
    """Return the bits of each float, and a hash of each native histogram."""
    bits, marked = samples.values.view(np.int64).copy(), is_reference(samples.values)
    hashes = (hashlib.sha256(samples.histograms[each]).digest()[:8] for each in referenced(bits[marked]).tolist())
    bits[marked] = np.frombuffer(b"".join(hashes), np.int64)
    return bits
