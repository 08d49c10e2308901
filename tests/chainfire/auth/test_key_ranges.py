"""`KeyRanges` is compared with an oracle that enumerates all keys."""

from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.chainfire.auth.key_ranges import KeyRanges

LETTERS = (b"\0", b"a", b"b")
SHORT = [b"".join(key) for size in (1, 2) for key in product(LETTERS, repeat=size)]
KEYS = [b"".join(key) for size in (1, 2, 3) for key in product(LETTERS, repeat=size)]
"""These keys are up to one letter longer than the range bounds, so every gap between two bounds contains a key."""

Range = tuple[bytes, bytes | None]
ranges = st.tuples(st.sampled_from(SHORT), st.none() | st.just(b"") | st.sampled_from(SHORT))


def keys_of(one: Range) -> set[bytes]:
    start, end = one
    if end is None:
        return {start}
    return {key for key in KEYS if key >= start and (not end or key < end)}


@given(st.lists(ranges, max_size=6), ranges)
def test_a_range_is_covered_when_all_of_its_keys_are(granted: list[Range], asked: Range) -> None:
    permitted = set().union(*map(keys_of, granted))
    found = KeyRanges(granted)
    wanted = keys_of(asked) or {asked[0]}  # As in etcd, an inverted range counts as its start key.
    assert found.covers(*asked) == (wanted <= permitted)
    assert found.has(asked[0]) == (asked[0] in permitted)


def test_adjacent_ranges_are_merged() -> None:
    found = KeyRanges([(b"b", b"c"), (b"a", b"b"), (b"c", None)])
    assert found.covers(b"a", b"c")
    assert found.covers(b"a", b"c\0")
    assert not found.covers(b"a", b"c\0\0")
    assert not found.covers(b"a", b"")


def test_empty_and_inverted_ranges_cover_no_key() -> None:
    assert not KeyRanges().covers(b"a", None)
    assert not KeyRanges([(b"b", b"a"), (b"", b"")]).covers(b"a", None)
