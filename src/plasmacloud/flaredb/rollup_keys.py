"""The mapping between a series and its rollup series, which name their kind in the label ``rollup``.

A series' own label ``rollup`` is stored as ``__rollup``, its label ``__rollup`` as ``____rollup``, and so on.
"""

import re
from typing import Final

from msgspec.structs import replace

from plasmacloud.flaredb.labels import LabelMatcher, make_key, projection, read_key
from plasmacloud.flaredb.storage.commands import Selection

LABEL: Final = "rollup"
KINDS: Final = ("min", "max", "sum", "count", "last", "first", "increase", "age")
_RESERVED: Final = re.compile(f"(?:__)*{LABEL}")
_drop_kind: Final = projection([LABEL], keep=False)


def escaped_key(key: bytes) -> bytes:
    """Return a series' key with the label ``rollup`` free for the kind."""
    if b"rollup\xff" not in key:
        return key
    return make_key({_escaped(name): value for name, value in read_key(key).items()})


def with_kind(key: bytes, kind: str) -> bytes:
    """Return the key of one of a series' rollups."""
    return make_key(read_key(escaped_key(key)) | {LABEL: kind})


def without_kind(key: bytes) -> bytes:
    """Return the key of the series that a rollup series summarizes."""
    if b"__rollup\xff" not in (key := _drop_kind(key)):
        return key
    return make_key({name[2:] if _RESERVED.fullmatch(name) else name: value for name, value in read_key(key).items()})


def rollup_selectors(selectors: list[list[LabelMatcher]], kind: str | None = None) -> list[list[LabelMatcher]]:
    """Translate selectors of series into selectors of their rollups, of one kind or of all."""
    kinds = LabelMatcher(LABEL, "=", kind) if kind else LabelMatcher(LABEL, "=~", "|".join(KINDS))
    return [[*(each._replace(name=_escaped(each.name)) for each in matchers), kinds] for matchers in selectors]


def of_kind(selection: Selection, kind: str) -> Selection:
    """Translate a selection of series into a selection of one kind of their rollups."""
    keys = selection.keys and [with_kind(key, kind) for key in selection.keys]
    one_per = selection.one_per and _escaped(selection.one_per)
    return replace(selection, selectors=rollup_selectors(selection.selectors, kind), keys=keys, one_per=one_per)


def _escaped(name: str) -> str:
    return f"__{name}" if _RESERVED.fullmatch(name) else name
