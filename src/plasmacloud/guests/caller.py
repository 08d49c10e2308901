"""The caller guest, which exchanges frames with other guests, and a parser for its console output.

`IMAGE` is a boot sector (source: ``caller.s``). With each tick of the BIOS clock, 18.2 a second, the guest sends an
Ethernet frame with a counter: as a broadcast until it has received one, then only to the latest sender. For
each such frame that it receives it prints the last four bytes of the sender's MAC and the counter, in hexadecimal::

    boot
    000B4BA9 0000001F

So one guest's output shows whether its peer is still running, has restarted, or was unreachable for a while.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import msgspec

IMAGE = Path(__file__).with_name("caller.bin").read_bytes()
"""The boot sector."""

_HEARD = re.compile(rb"([0-9A-F]{8}) ([0-9A-F]{8})\r\n")


class Call(msgspec.Struct, frozen=True):
    """One received frame. ``sender`` is the end of the sender's MAC address, such as ``00:0b:4b:a9``."""

    sender: str
    counter: int


def read_calls(console: bytes) -> Iterator[Call]:
    """Yield the received frames listed in the console output, oldest first."""
    for sender, counter in _HEARD.findall(console):
        yield Call(bytes.fromhex(sender.decode()).hex(":"), int(counter, 16))
