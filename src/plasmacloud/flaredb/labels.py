"""Series keys. A key is the concatenation of ``0xFD name 0xFF value`` for each label, sorted by name.

Neither byte occurs in UTF-8, so keys can be split without decoding them.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from plasmacloud.base.checksum import crc32
from plasmacloud.flaredb.errors import BadData

NAME: Final = "__name__"
LABEL_NAMES: Final = ""
"""Stands in place of a label's name for the list of a series' label names. No real label has an empty name."""
SLOTS: Final = 1 << 16
MAX_LABELS: Final = 64
MAX_KEY_BYTES: Final = 8 << 10
_ROLLUP_BYTES: Final = 16 + 2 * MAX_LABELS
_ESCAPED_NAME: Final = re.compile("U__((?:[^_]|__|_(?:10|0?[0-9a-f])?[0-9a-f]{1,4}_)*+)")


class LabelMatcher(NamedTuple):
    """A label matcher. ``op`` is ``=``, ``!=``, ``=~`` or ``!~``."""

    name: str
    op: str
    value: str


def make_key(labels: Mapping[str, str]) -> bytes:
    """Encode labels as a series key, omitting labels with an empty value."""
    return b"".join(
        [b"\xfd%b\xff%b" % (name.encode(), value.encode()) for name, value in sorted(labels.items()) if value]
    )


def read_key(key: bytes) -> dict[str, str]:
    """Decode a series key into labels. Invalid UTF-8 raises `ValueError`."""
    texts = map(bytes.decode, key.replace(b"\xff", b"\xfd").split(b"\xfd")[1:])
    return dict(zip(texts, texts, strict=True))


def check_key_size(sent: bytes, *, rollup: bool = False) -> None:
    """Raise `BadData` if a key has too many labels or bytes.

    The key of a ``rollup`` may exceed the limits by what it adds to the key of its series.
    """
    if len(sent) > MAX_KEY_BYTES + rollup * _ROLLUP_BYTES or sent.count(b"\xfd") > MAX_LABELS + rollup:
        name = label_value(sent, NAME)[:100].decode(errors="replace")
        raise BadData(f"a series of {name} has more than {MAX_LABELS} labels, or more than {MAX_KEY_BYTES} bytes")


def checked_key(sent: bytes, *, rollup: bool = False) -> bytes:
    """Validate labels received in any order and return their canonical key, or raise `BadData`."""
    check_key_size(sent, rollup=rollup)
    try:
        labels = read_key(sent)
    except ValueError:
        raise BadData("a label is not UTF-8") from None
    if not labels.get(NAME) or "" in labels or len(labels) < sent.count(b"\xfd"):
        raise BadData(f"{describe(sent)} has no metric name, an empty label name or a duplicate label")
    return sent if all(labels.values()) and [*labels] == sorted(labels) else make_key(labels)


def label_value(key: bytes, name: str) -> bytes:
    """Return a label's value, or empty bytes if the key lacks the label."""
    return key.partition(b"\xfd%b\xff" % name.encode())[2].partition(b"\xfd")[0]


def unescaped(name: str) -> str:
    """Decode a label name that Grafana escaped for a URL path. Other names are returned unchanged.

    For example, ``U__http_2e_status__code`` becomes ``http.status_code``.
    """
    if (found := _ESCAPED_NAME.fullmatch(name)) is None:
        return name
    return re.sub("_([0-9a-f]*)_", lambda code: chr(int(code[1], 16)) if code[1] else "_", found[1])


def projection(names: Iterable[str], *, keep: bool) -> Callable[[bytes], bytes]:
    """Return a function that keeps only the given labels of a key or, without ``keep``, drops them."""
    pattern = re.compile(b"\xfd(?:%b)\xff[^\xfd]*" % b"|".join(re.escape(name.encode()) for name in names))
    return (lambda key: b"".join(pattern.findall(key))) if keep else lambda key: pattern.sub(b"", key)


def slot_of(key: bytes) -> int:
    """Return a series' hash slot. Each region receives the writes for a range of slots."""
    return crc32(key) % SLOTS


def describe(key: bytes) -> str:
    """Format a series key as ``name{label="value"}`` for messages."""
    labels = read_key(key)
    metric = labels.pop(NAME, "")
    return (
        metric
        + "{"
        + ", ".join(f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in labels.items())
        + "}"
    )
