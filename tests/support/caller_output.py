"""A parser for the console output of the caller guest."""

import re
from collections.abc import Iterator

import msgspec

_HEARD = re.compile(rb"([0-9A-F]{8}) ([0-9A-F]{8})\r\n")


class Call(msgspec.Struct, frozen=True):
    """One received frame. ``sender`` is the end of the sender's MAC address, such as ``00:0b:4b:a9``."""

    sender: str
    counter: int


def read_calls(console: bytes) -> Iterator[Call]:
    """Yield the received frames listed in the console output, oldest first."""
    for sender, counter in _HEARD.findall(console):
        yield Call(bytes.fromhex(sender.decode()).hex(":"), int(counter, 16))
