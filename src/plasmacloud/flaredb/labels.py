"""A series is known by its key: for each label ``FD name FF value``, in the order of the names. Pure.

UTF-8 has neither byte, so keys are taken apart without being decoded.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from plasmacloud.base.checksum import crc32
from plasmacloud.flaredb.errors import BadData

NAME: Final = "__name__"
SLOTS: Final = 1 << 16
MOST_LABELS: Final = 64
MOST_KEY_BYTES: Final = 8 << 10
_ESCAPED_NAME: Final = re.compile("U__((?:[^_]|__|_(?:10|0?[0-9a-f])?[0-9a-f]{1,4}_)*+)")


class LabelMatcher(NamedTuple):
    """``op``: ``=``, ``!=``, ``=~`` or ``!~``."""

    name: str
    op: str
    value: str


def make_key(labels: Mapping[str, str]) -> bytes:
    """A label without a value is none."""
    return b"".join(
        [b"\xfd%b\xff%b" % (name.encode(), value.encode()) for name, value in sorted(labels.items()) if value]
    )


def read_key(key: bytes) -> dict[str, str]:
    """Raises `ValueError` if it is not UTF-8."""
    texts = map(bytes.decode, key.replace(b"\xff", b"\xfd").split(b"\xfd")[1:])
    return dict(zip(texts, texts, strict=True))


def checked_key(sent: bytes) -> bytes:
    """The key of labels that came in any order. Raises `BadData`."""
    if len(sent) > MOST_KEY_BYTES or sent.count(b"\xfd") > MOST_LABELS:
        name = label_value(sent, NAME)[:100].decode(errors="replace")
        raise BadData(f"a series of {name} has more than {MOST_LABELS} labels, or more than {MOST_KEY_BYTES} bytes")
    try:
        labels = read_key(sent)
    except ValueError:
        raise BadData("a label is not UTF-8") from None
    if not labels.get(NAME) or "" in labels or len(labels) < sent.count(b"\xfd"):
        raise BadData(f"{describe(sent)} has no name, a label without one, or a label twice")
    return sent if all(labels.values()) and [*labels] == sorted(labels) else make_key(labels)


def label_value(key: bytes, name: str) -> bytes:
    """Empty: it has none."""
    return key.partition(b"\xfd%b\xff" % name.encode())[2].partition(b"\xfd")[0]


def unescaped(name: str) -> str:
    """``U__http_2e_status__code`` is ``http.status_code``: so Grafana puts it into a path. Others are as they are."""
    if (found := _ESCAPED_NAME.fullmatch(name)) is None:
        return name
    return re.sub("_([0-9a-f]*)_", lambda code: chr(int(code[1], 16)) if code[1] else "_", found[1])


def projection(names: Iterable[str], *, keep: bool) -> Callable[[bytes], bytes]:
    """Makes keys with only these labels, or without them."""
    pattern = re.compile(b"\xfd(?:%b)\xff[^\xfd]*" % b"|".join(re.escape(name.encode()) for name in names))
    return (lambda key: b"".join(pattern.findall(key))) if keep else lambda key: pattern.sub(b"", key)


def slot_of(key: bytes) -> int:
    """Regions take the writes of a range of slots."""
    return crc32(key) % SLOTS


def describe(key: bytes) -> str:
    """For a message."""
    labels = read_key(key)
    metric = labels.pop(NAME, "")
    return (
        metric
        + "{"
        + ", ".join(f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in labels.items())
        + "}"
    )
