"""The state that all parts of one query share: its deadline, its annotations and its native histograms."""

import time
from collections.abc import Callable, Iterator
from typing import Final

import numpy as np

from plasmacloud.flaredb.errors import MetricsError, TooManySamples
from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.labels import MAX_KEY_BYTES, make_key, read_key
from plasmacloud.flaredb.promql.vectors import Vector
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import is_reference, referenced, references

MAX_HISTOGRAMS: Final = 250_000
MAX_LABEL_BYTES: Final = 2 * MAX_KEY_BYTES
_ORDINARY_GROWTH_BYTES: Final = 256
_MAX_GROWTH_BYTES: Final = 64 << 20
MIXED_KINDS: Final = "a mix of floats and histograms was left out of the result"
MIXED_SCHEMAS: Final = "a mix of histograms with exponential and custom buckets was left out of the result"
Value = float | Histogram
_FIRST: Final = int(references(np.zeros(1)).view(np.int64)[0])


class Context:
    """The state of one query. The histogram references in all of its vectors point into ``histograms``."""

    def __init__(self, timeout_s: float, reserve: Callable[[int], None]) -> None:
        self.reserve, self._grown_bytes = reserve, 0
        self.histograms: list[Histogram] = []
        self.warnings: dict[str, None] = {}
        self.infos: dict[str, None] = {}
        self.is_abandoned: Callable[[], bool] = lambda: False
        self._deadline_s = time.monotonic() + timeout_s

    def check_time(self) -> None:
        """Raise `MetricsError` if the query has used up its time, or its client has disconnected."""
        if self.is_abandoned():
            raise MetricsError("the query was cancelled")
        if time.monotonic() > self._deadline_s:
            raise MetricsError("the query timed out")

    def with_labels(self, key: bytes, labels: dict[str, str]) -> bytes:
        """Return a key with other labels. Long ones are charged, because a query can copy them to every series."""
        self.check_time()
        if len(new := make_key(read_key(key) | labels)) > MAX_LABEL_BYTES:
            raise MetricsError("the new labels are too long")
        if (growth := len(new) - len(key) - _ORDINARY_GROWTH_BYTES) > 0:
            self._grown_bytes += growth
            if self._grown_bytes > _MAX_GROWTH_BYTES:
                raise MetricsError(f"the query adds more than {_MAX_GROWTH_BYTES >> 20} MiB of long labels")
            self.reserve(growth // 8)
        return new

    def warn(self, text: str) -> None:
        """Add a warning to the response."""
        self.warnings[f"PromQL warning: {text}"] = None

    def inform(self, text: str) -> None:
        """Add a note to the response."""
        self.infos[f"PromQL info: {text}"] = None

    def value(self, cell: float) -> Value:
        """Return the float or the histogram that a cell stands for."""
        if cell == cell or not is_reference(cells := np.array([cell]))[0]:
            return float(cell)
        return self.histograms[int(referenced(cells)[0])]

    def put(self, vector: Vector, row: int, step: int, value: Value | None) -> None:
        """Set a cell of a vector that is being built. None makes it absent."""
        vector.present[row, step] = value is not None
        if isinstance(value, Histogram):
            vector.values.view(np.int64)[row, step] = _FIRST + len(self.histograms)
            self.histograms.append(value)
            if len(self.histograms) > MAX_HISTOGRAMS:
                raise TooManySamples(MAX_HISTOGRAMS, "native histograms")
        else:
            vector.values[row, step] = 0.0 if value is None else value

    def has_histogram(self, vector: Vector) -> Array:
        """Return which cells of a vector hold a histogram."""
        return vector.present & is_reference(vector.values) if self.histograms else np.zeros_like(vector.present)

    def cells(self, where: Array) -> Iterator[tuple[int, int]]:
        """Yield the row and step of each true cell, for work that is too slow to go without a deadline."""
        for row, step in np.argwhere(where).tolist():
            self.check_time()
            yield row, step

    def floats(self, vector: Vector, ignored_in: str = "") -> Vector:
        """Return a vector without its histograms. If there were any, note that ``ignored_in`` has ignored them."""
        if not self.histograms or not (marked := self.has_histogram(vector)).any():
            return vector
        if ignored_in:
            self.inform(f"ignored histograms in {ignored_in}")
        return vector._replace(values=np.where(marked, 0.0, vector.values)).only(~marked)

    def of_histograms(
        self, vector: Vector, compute: Callable[[Histogram, int], Value], into: Vector | None = None
    ) -> Vector:
        """Apply a function to each histogram and its step. Other cells are taken from ``into``, or else are absent."""
        if into is None:
            into = vector.computed(np.zeros(vector.values.shape))._replace(present=np.zeros_like(vector.present))
        elif self.histograms:
            into = into._replace(values=into.values.copy(), present=into.present.copy())
        for row, step in self.cells(self.has_histogram(vector)) if self.histograms else ():
            self.put(
                into, row, step, compute(self.histograms[referenced(vector.values[row, step : step + 1])[0]], step)
            )
        return into.only(into.present)

    def keep_only(self, vector: Vector, first: int) -> Vector:
        """Free the histograms from index ``first`` on that the vector does not refer to, and renumber the rest."""
        if len(self.histograms) == first:
            return vector
        marked, values = self.has_histogram(vector), vector.values.copy()
        self.histograms[first:] = [self.histograms[each] for each in referenced(values[marked]).tolist()]
        values[marked] = references(np.arange(first, len(self.histograms)))
        return vector._replace(values=values)
