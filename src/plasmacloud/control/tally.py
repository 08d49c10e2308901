"""Sums whose terms can be replaced one by one."""

from collections import Counter
from collections.abc import Hashable, Mapping
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)


class Tally(Generic[K]):
    """The amounts of named contributors, summed by group and key. Keys whose sum is zero are absent."""

    def __init__(self) -> None:
        self._terms: dict[str, Mapping[tuple[str, K], int]] = {}
        self._sums: dict[str, Counter[K]] = {}

    def sums(self, group: str) -> Mapping[K, int]:
        """Return the sums of a group, which are valid until the next `set`."""
        return self._sums.get(group, {})

    def set(self, name: str, amounts: Mapping[tuple[str, K], int]) -> None:
        """Replace what ``name`` contributes, by group and key."""
        for sign, term in ((-1, self._terms.pop(name, {})), (1, amounts)):
            for (group, key), amount in term.items():
                sums = self._sums.get(group) or self._sums.setdefault(group, Counter())
                sums[key] += sign * amount
                if not sums[key]:
                    del sums[key]
                if not sums:
                    del self._sums[group]
        if amounts:
            self._terms[name] = amounts
