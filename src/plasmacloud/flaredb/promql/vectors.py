"""Instant vectors at all steps of a query, stored as matrices."""

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

import numpy as np

from plasmacloud.flaredb.errors import MetricsError, TooManySamples
from plasmacloud.flaredb.labels import NAME, describe, projection
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import FOREVER, SampleRun, SeriesSet, TimeSpan, gather

MAX_SAMPLES: Final = 20_000_000
without_name: Final = projection([NAME, "__type__", "__unit__"], keep=False)


class Vector(NamedTuple):
    """An instant vector with one row per series and one column per step.

    ``values`` is meaningful only where ``present`` is true, since NaN is an ordinary value. A cell may refer
    to a native histogram of the query's `Context`. ``nameless`` marks the rows whose
    metric name is dropped from the final result; until then the name keeps them distinct.
    """

    keys: list[bytes]
    values: Array
    present: Array
    nameless: Array

    def take(self, rows: Array) -> "Vector":
        """Return the given rows in the given order."""
        return Vector(
            [self.keys[row] for row in rows.tolist()], self.values[rows], self.present[rows], self.nameless[rows]
        )

    def only(self, present: Array) -> "Vector":
        """Keep only the cells where ``present`` is true, and drop the rows that become empty."""
        found = self._replace(present=self.present & present)
        filled = found.present.any(axis=1)
        return found if filled.all() else found.take(np.flatnonzero(filled))

    def computed(self, values: Array) -> "Vector":
        """Return a vector with new values, whose metric names will be dropped."""
        return self._replace(values=values, nameless=np.ones(len(self.keys), bool))

    def relabelled(self, keys: list[bytes]) -> "Vector":
        """Replace the keys, merging rows with equal labels.

        It is an error if such rows are present at the same step.
        """
        groups = group_rows(keys)
        if len(groups) == len(keys):
            return self._replace(keys=keys)
        merged = self.take(np.array([rows[0] for rows in groups.values()]))._replace(keys=[*groups])
        for at, (key, rows) in enumerate(groups.items()):
            for row in rows[1:]:
                if (merged.present[at] & self.present[row]).any():
                    raise MetricsError(f"vector cannot contain metrics with the same labelset: {describe(key)}")
                np.copyto(merged.values[at], self.values[row], where=self.present[row])
                merged.present[at] |= self.present[row]
        return merged

    def finished(self) -> "Vector":
        """Return the final result, with the marked metric names dropped."""
        keys = [without_name(key) if drop else key for key, drop in zip(self.keys, self.nameless.tolist(), strict=True)]
        return self._replace(nameless=np.zeros_like(self.nameless)).relabelled(keys)


class VectorParts:
    """A vector that is assembled from parts, each for some of its series and a range of its steps."""

    def __init__(self, steps: int, most_cells: int) -> None:
        self._steps, self._most_cells = steps, most_cells
        self._rows: dict[tuple[bytes, bool], int] = {}
        self._parts: list[tuple[int, Vector]] = []
        self._numbered: list[list[int]] = []

    def add(self, first_step: int, part: Vector) -> None:
        """Add a part. Raises `TooManySamples` if the whole would have too many cells."""
        self._parts.append((first_step, part))
        if self._numbered or len(self._parts) > 1 or part.values.shape[1] < self._steps:
            self._number()
            self._parts[-1] = first_step, part._replace(keys=[])
        if max(len(self._rows), len(part.keys)) * self._steps > self._most_cells:
            raise TooManySamples(self._most_cells)

    def joined(self) -> Vector:
        """Return the whole vector."""
        if len(self._parts) == 1 and not self._numbered:
            return self._parts[0][1]
        whole = new_vector([key for key, _ in self._rows], self._steps)
        whole.nameless[:] = [nameless for _, nameless in self._rows]
        for (first, part), rows in zip(self._parts, self._numbered, strict=True):
            steps = slice(first, first + part.values.shape[1])
            whole.values[rows, steps], whole.present[rows, steps] = part.values, part.present
        return whole

    def _number(self) -> None:
        rows = self._rows
        for _, part in self._parts[len(self._numbered) :]:
            names = zip(part.keys, part.nameless.tolist(), strict=True)
            self._numbered.append([rows.setdefault(each, len(rows)) for each in names])


class SparseParts:
    """Series that are collected from vectors for consecutive steps. Only the present cells take memory."""

    def __init__(self, most_samples: int) -> None:
        self._most_samples, self._samples = most_samples, 0
        self._rows: dict[tuple[bytes, bool], int] = {}
        self._runs: list[SampleRun] = []

    def add(self, steps: Array, part: Vector) -> None:
        """Add a vector at these steps. Raises `TooManySamples` if the whole would have too many samples."""
        counts = np.count_nonzero(part.present, axis=1)
        self._samples += int(counts.sum())
        if self._samples > self._most_samples:
            raise TooManySamples(self._most_samples)
        names = zip(part.keys, part.nameless.tolist(), strict=True)
        rows = np.array([self._rows.setdefault(each, len(self._rows)) for each in names], np.int32)
        times = np.broadcast_to(steps, part.present.shape)[part.present]
        self._runs.append(SampleRun(rows.repeat(counts), times, part.values[part.present].astype(float, copy=False)))

    def joined(self) -> tuple[SeriesSet, Array]:
        """Return the series, and which of them lose their metric name in the final result."""
        series = gather([], self._runs, np.arange(len(self._rows), dtype=np.int32), TimeSpan(-FOREVER))
        nameless = np.array([each for _, each in self._rows], bool)
        return series._replace(keys=[key for key, _ in self._rows]), nameless


def new_vector(keys: list[bytes], steps: int) -> Vector:
    """Allocate a vector with no values present. Raises `TooManySamples` if it would exceed the sample limit."""
    check_size(len(keys), steps)
    return Vector(keys, np.zeros((len(keys), steps)), np.zeros((len(keys), steps), bool), np.zeros(len(keys), bool))


def single(values: Array, key: bytes = b"") -> Vector:
    """Return a vector with one row that is present at every step."""
    return Vector([key], values[None], np.ones((1, len(values)), bool), np.zeros(1, bool))


def check_size(rows: int, steps: int) -> None:
    """Raise `TooManySamples` if a matrix of this size would exceed the sample limit. Call this before allocating."""
    if rows * steps > MAX_SAMPLES:
        raise TooManySamples(MAX_SAMPLES)


def group_rows(keys: Iterable[bytes]) -> dict[bytes, list[int]]:
    """Map each distinct key to the indexes at which it occurs."""
    groups: dict[bytes, list[int]] = {}
    for row, key in enumerate(keys):
        groups.setdefault(key, []).append(row)
    return groups


def format_value(value: float) -> str:
    """Format a sample value as Prometheus does."""
    if math.isfinite(value):
        if "e" not in (text := repr(float(value))):
            return text.removesuffix(".0")
        return np.format_float_positional(value, trim="-")
    return "NaN" if math.isnan(value) else "+Inf" if value > 0 else "-Inf"


def format_short(value: float) -> str:
    """Format a float as Go's ``%v`` does in templates: its shortest form, with an exponent from a million on."""
    if not math.isfinite(value) or not value or 1e-4 <= abs(value) < 1e6:
        return format_value(value)
    return np.format_float_scientific(value, trim="-", exp_digits=2)
