"""A mapping with bytes keys that grows without blocking the event loop.

Resizing a dict of five million keys takes a quarter of a second in one insertion, and happens on all members at the
same log entry. Many small dicts resize one at a time, in a millisecond each.
"""

from collections.abc import Iterator
from typing import Generic, TypeVar

V = TypeVar("V")

_SHARDS = 256
SHARD_MASK = _SHARDS - 1


class ShardedMap(Generic[V]):
    """An unordered mapping, split into many dicts.

    Callers that access a key several times can use its dict directly: ``shards[hash(key) & SHARD_MASK]``.
    """

    __slots__ = ("shards",)

    def __init__(self) -> None:
        self.shards: list[dict[bytes, V]] = [{} for _ in range(_SHARDS)]

    def get(self, key: bytes) -> V | None:
        return self.shards[hash(key) & SHARD_MASK].get(key)

    def __getitem__(self, key: bytes) -> V:
        return self.shards[hash(key) & SHARD_MASK][key]

    def __setitem__(self, key: bytes, value: V) -> None:
        self.shards[hash(key) & SHARD_MASK][key] = value

    def pop(self, key: bytes) -> V | None:
        """Remove a key and return its value, if any."""
        return self.shards[hash(key) & SHARD_MASK].pop(key, None)

    def __contains__(self, key: object) -> bool:
        return key in self.shards[hash(key) & SHARD_MASK]

    def __len__(self) -> int:
        return sum(map(len, self.shards))

    def __iter__(self) -> Iterator[bytes]:
        for shard in self.shards:
            yield from shard

    def values(self) -> Iterator[V]:
        """Iterate over the values in the order of `__iter__`."""
        for shard in self.shards:
            yield from shard.values()
