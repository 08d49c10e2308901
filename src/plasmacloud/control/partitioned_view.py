"""Records of the store that are kept apart by key prefix, so that reading one prefix does not visit the others."""

import itertools
from collections.abc import ItemsView, Iterable, Iterator, Mapping, Sequence

from plasmacloud.client.types import KeyValue
from plasmacloud.control.tracked_dict import TrackedDict

View = Mapping[str, KeyValue]


class PartitionedView(Mapping[str, KeyValue]):
    """An immutable, unordered view. No prefix of ``parts`` begins with another, and ``others`` has no key below one.

    A part is the same object in successive views until one of its records changes, so it can be the key of a cache.
    """

    def __init__(self, parts: Mapping[str, TrackedDict[KeyValue]], others: TrackedDict[KeyValue]) -> None:
        self.parts, self.others = parts, others
        self._prefixes = tuple(parts)

    @classmethod
    def empty(cls, prefixes: Sequence[str]) -> "PartitionedView":
        outermost = (it for it in prefixes if not it.startswith(tuple({*prefixes} - {it})))
        return cls({prefix: TrackedDict() for prefix in outermost}, TrackedDict())

    def after(self, changes: Mapping[str, KeyValue | None]) -> "PartitionedView":
        """Return the view with these changes, of which None deletes a key. Only the affected parts are copied."""
        by_prefix: dict[str, dict[str, KeyValue | None]] = {}
        for key, kv in changes.items():
            by_prefix.setdefault(self._prefix_of(key), {})[key] = kv
        copies = {prefix: self.parts.get(prefix, self.others).after(some) for prefix, some in by_prefix.items()}
        others = copies.pop("", self.others)
        return PartitionedView({**self.parts, **copies}, others)

    def _prefix_of(self, key: str) -> str:
        return next(filter(key.startswith, self._prefixes), "")

    def __getitem__(self, key: str) -> KeyValue:
        return self.parts.get(self._prefix_of(key), self.others)[key]

    def __iter__(self) -> Iterator[str]:
        return itertools.chain(*self.parts.values(), self.others)

    def __len__(self) -> int:
        return sum(map(len, self.parts.values())) + len(self.others)

    def items(self) -> ItemsView[str, KeyValue]:
        return _merged([*self.parts.values(), self.others]).items()


def records_below(view: View, prefix: str) -> View:
    """Return the records of any view whose keys begin with a prefix."""
    if not isinstance(view, PartitionedView):
        return {key: kv for key, kv in view.items() if key.startswith(prefix)}
    if prefix in view.parts:
        return view.parts[prefix]
    overlapping = (part for name, part in view.parts.items() if name.startswith(prefix) or prefix.startswith(name))
    return _merged(records_below(part, prefix) for part in (*overlapping, view.others))


def select_records(view: View, prefixes: Iterable[str], keys: Iterable[str] = ()) -> View:
    """Return the records below some prefixes, and those of single keys that exist, sorted by key."""
    found = _merged(records_below(view, prefix) for prefix in prefixes)
    found |= {key: view[key] for key in keys if key in view}
    return {key: found[key] for key in sorted(found)}


def _merged(views: Iterable[View]) -> dict[str, KeyValue]:
    merged: dict[str, KeyValue] = {}
    for view in views:
        merged.update(view)
    return merged
