"""A mapping whose values are built when they are needed."""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TypeVar

T = TypeVar("T")


class LazyMapping(Mapping[str, T]):
    """Maps those ``candidates`` for which ``build`` does not return None. Iterating over it builds every value."""

    def __init__(self, candidates: Collection[str], build: Callable[[str], T | None]) -> None:
        self.candidates, self._build = candidates, build
        self._built: dict[str, T | None] = {}

    def __getitem__(self, name: str) -> T:
        if (value := self._value(name)) is None:
            raise KeyError(name)
        return value

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self._value(name) is not None

    def _value(self, name: str) -> T | None:
        if name not in self._built:
            self._built[name] = self._build(name) if name in self.candidates else None
        return self._built[name]

    def __iter__(self) -> Iterator[str]:
        return (name for name in self.candidates if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def mapped(resources: Mapping[str, object], build: Callable[[str], T]) -> Mapping[str, T]:
    """Return a lazy mapping with the keys of another."""
    return LazyMapping(candidates_of(resources), lambda name: build(name) if name in resources else None)


def candidates_of(resources: Mapping[str, object]) -> Collection[str]:
    """Return at least the keys of a mapping, without building a value."""
    return resources.candidates if isinstance(resources, LazyMapping) else resources
