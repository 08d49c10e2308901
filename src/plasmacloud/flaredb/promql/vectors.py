"""An instant vector at all steps: a row for each series, a column for each step."""

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

import numpy as np

from plasmacloud.flaredb.errors import MetricsError, TooMuch
from plasmacloud.flaredb.labels import NAME, describe, projection
from plasmacloud.flaredb.storage.kernels import Array

MOST_SAMPLES: Final = 20_000_000
without_name: Final = projection([NAME, "__type__", "__unit__"], keep=False)


class Vector(NamedTuple):
    """``values`` mean nothing where ``present`` is false: NaN is a value like any other.

    ``nameless``: rows that lose their name in the end; until then it tells them apart.
    """

    keys: list[bytes]
    values: Array
    present: Array
    nameless: Array

    def take(self, rows: Array) -> "Vector":
        """These, in this order."""
        return Vector(
            [self.keys[row] for row in rows.tolist()], self.values[rows], self.present[rows], self.nameless[rows]
        )

    def only(self, present: Array) -> "Vector":
        """Where this holds too, and without rows that are left empty."""
        found = self._replace(present=self.present & present)
        filled = found.present.any(axis=1)
        return found if filled.all() else found.take(np.flatnonzero(filled))

    def computed(self, values: Array) -> "Vector":
        """With other values, which its names no longer describe."""
        return self._replace(values=values, nameless=np.ones(len(self.keys), bool))

    def relabelled(self, keys: list[bytes]) -> "Vector":
        """Rows with the same labels become one, if they are never there together."""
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
        """As it is answered."""
        keys = [without_name(key) if drop else key for key, drop in zip(self.keys, self.nameless.tolist(), strict=True)]
        return self.relabelled(keys)


def new_vector(keys: list[bytes], steps: int) -> Vector:
    """With nothing present. Raises `TooMuch`."""
    check_size(len(keys), steps)
    return Vector(keys, np.zeros((len(keys), steps)), np.zeros((len(keys), steps), bool), np.zeros(len(keys), bool))


def single(values: Array, key: bytes = b"") -> Vector:
    """One row, always present."""
    return Vector([key], values[None], np.ones((1, len(values)), bool), np.zeros(1, bool))


def check_size(rows: int, steps: int) -> None:
    """Before memory is taken."""
    if rows * steps > MOST_SAMPLES:
        raise TooMuch(MOST_SAMPLES)


def group_rows(keys: Iterable[bytes]) -> dict[bytes, list[int]]:
    """Where each one is."""
    groups: dict[bytes, list[int]] = {}
    for row, key in enumerate(keys):
        groups.setdefault(key, []).append(row)
    return groups


def format_value(value: float) -> str:
    """As Go does."""
    if math.isfinite(value):
        return np.format_float_positional(value, trim="-")
    return "NaN" if math.isnan(value) else "+Inf" if value > 0 else "-Inf"
