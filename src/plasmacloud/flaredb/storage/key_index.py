"""A compiled hash table from byte strings to integers, for bulk lookups without a Python object per key.

The hash is NH (RFC 4418) with a random key, so senders cannot provoke collisions. Matches are also compared in full.
"""

import os
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np

from plasmacloud.flaredb.storage.native import Array, helper, kernel, word_at

_SECRET_WORDS: Final = 2048
_SECRET: Final = np.frombuffer(os.urandom(8 * _SECRET_WORDS), np.int64)
_LOW: Final = 0xFFFFFFFF
_HEAD_WORDS: Final = 2


class PackedKeys:
    """Keys stored as spans of one buffer.

    ``spans`` holds the start and end of each key. ``read`` converts a span into a key and may raise.
    """

    def __init__(self, text: Array, spans: Array, read: Callable[[Array], bytes] = np.ndarray.tobytes) -> None:
        self.text, self.spans, self._read = text, spans, read

    @classmethod
    def of(cls, keys: "Sequence[bytes] | PackedKeys") -> "PackedKeys":
        """Pack a sequence of keys. Keys that are already packed are returned unchanged."""
        if isinstance(keys, PackedKeys):
            return keys
        edges = np.cumsum([0, *map(len, keys)], dtype=np.int64)
        return cls(np.frombuffer(b"".join(keys), np.uint8), edges.repeat(2)[1:-1])

    def __len__(self) -> int:
        return len(self.spans) // 2

    def __getitem__(self, place: int) -> bytes:
        return self._read(self.text[self.spans[2 * place] : self.spans[2 * place + 1]])


class KeyIndex:
    """A hash table keyed by the raw bytes of spans.

    An entry consists of its number, its length and the key's words. A slot consists of a hash and the position of its
    entry.
    """

    def __init__(self) -> None:
        self.count = 0
        self._slots = np.zeros(16, np.int64)
        self._entries = np.zeros(1, np.int64)
        self._used = 1  # position 0 marks a free slot

    @property
    def size_bytes(self) -> int:
        return 8 * self._used

    def find(self, keys: PackedKeys) -> Array:
        """Return the number stored for each key, or -1 if the key is missing."""
        found = np.empty(len(keys), np.int64)
        _find(keys.text, keys.spans, _SECRET, self._slots, self._entries, found)
        return found

    def add(self, keys: PackedKeys, places: Array, numbers: Array) -> None:
        """Store ``numbers`` for the keys at the indexes ``places``."""
        spans = keys.spans.reshape(-1, 2)[places]
        words = self._used + int((np.diff(spans) // 8 + 1 + _HEAD_WORDS).sum())
        if words > len(self._entries):
            old, self._entries = self._entries, np.empty(2 * words, np.int64)
            self._entries[: self._used] = old[: self._used]
        if (least := 4 * (self.count + len(places))) > len(self._slots):
            old, self._slots = self._slots, np.zeros(1 << least.bit_length(), np.int64)
            _move(old, self._slots)
        self.count += _add(keys.text, spans.ravel(), numbers, _SECRET, self._slots, self._entries, self._used)
        self._used = int(self._entries[0])


@helper
def _tail(text: Array, first: int, end: int) -> Any:
    """Return a word that contains the bytes after the span's last whole word."""
    if end - first >= 8:
        return word_at(text, end - 8)
    word = np.int64(0)
    for at in range(first, end):
        word = word << 8 | text[at]
    return word


@helper
def _product(word: Any, secret: Any) -> Any:
    return ((word + secret) & _LOW) * (((word >> 32) + (secret >> 32)) & _LOW)


@helper
def _hash(text: Array, first: int, end: int, secret: Array) -> Any:
    hashed = _product(_tail(text, first, end), secret[0]) + (end - first)
    for at in range(min((end - first) >> 3, _SECRET_WORDS - 2)):
        hashed += _product(word_at(text, first + 8 * at), secret[np.uint64(at + 2)])
    return (hashed ^ hashed >> 32) * (secret[1] | 1) >> 24


@helper
def _slot(text: Array, first: int, end: int, hashed: int, slots: Array, entries: Array) -> int:
    """Return the slot that holds this span, or the free slot where it belongs."""
    words, tail, mask = (end - first) >> 3, _tail(text, first, end), len(slots) - 2
    slot = hashed & mask
    while slots[slot + 1] != 0:
        entry = slots[slot + 1]
        if slots[slot] == hashed and entries[entry + 1] == end - first:
            differs = entries[entry + _HEAD_WORDS + words] ^ tail
            for at in range(words):
                differs |= entries[np.uint64(entry + _HEAD_WORDS + at)] ^ word_at(text, first + 8 * at)
            if not differs:
                break
        slot = (slot + 2) & mask
    return slot


@kernel("uint8[]", "int64[]", "int64[]", "int64[]", "int64[]", "int64[]!")
def _find(text: Array, spans: Array, secret: Array, slots: Array, entries: Array, found: Array) -> int:
    """Look up all spans and write their numbers to ``found``.

    The return value is meaningless. It comes from a loop that prefetches many slots from memory in parallel.
    """
    fetched = 0
    for place in range(len(found)):
        found[place] = _hash(text, spans[2 * place], spans[2 * place + 1], secret)
    for place in range(len(found)):
        fetched ^= entries[slots[(found[place] & (len(slots) - 2)) + 1]]
    for place in range(len(found)):
        entry = slots[_slot(text, spans[2 * place], spans[2 * place + 1], found[place], slots, entries) + 1]
        found[place] = entries[entry] if entry else -1
    return fetched


@kernel("uint8[]", "int64[]", "int64[]", "int64[]", "int64[]!", "int64[]!", "int64")
def _add(text: Array, spans: Array, numbers: Array, secret: Array, slots: Array, entries: Array, used: int) -> int:
    """Store the spans and return how many were new. The first word of ``entries`` receives the words used."""
    added = 0
    for place in range(len(numbers)):
        first, end = spans[2 * place], spans[2 * place + 1]
        hashed = _hash(text, first, end, secret)
        slot = _slot(text, first, end, hashed, slots, entries)
        if not slots[slot + 1]:
            slots[slot], slots[slot + 1], entries[used + 1] = hashed, used, end - first
            used += _HEAD_WORDS
            for at in range(first, end - 7, 8):
                entries[used] = word_at(text, at)
                used += 1
            entries[used] = _tail(text, first, end)
            used, added = used + 1, added + 1
        entries[slots[slot + 1]] = numbers[place]
    entries[0] = used
    return added


@kernel("int64[]", "int64[]!")
def _move(old: Array, slots: Array) -> None:
    mask = len(slots) - 2
    for at in range(0, len(old), 2):
        if old[at + 1]:
            slot = old[at] & mask
            while slots[slot + 1]:
                slot = (slot + 2) & mask
            slots[slot], slots[slot + 1] = old[at], old[at + 1]
