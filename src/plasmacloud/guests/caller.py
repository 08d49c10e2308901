"""The caller guest, which exchanges frames with other guests.

`IMAGE` is a boot sector (source: ``caller.s``). With each tick of the BIOS clock, 18.2 a second, the guest sends an
Ethernet frame with a counter: as a broadcast until it has received one, then only to the latest sender. For
each such frame that it receives it prints the last four bytes of the sender's MAC and the counter, in hexadecimal::

    boot
    000B4BA9 0000001F

So one guest's output shows whether its peer is still running, has restarted, or was unreachable for a while.
"""

from pathlib import Path

IMAGE = Path(__file__).with_name("caller.bin").read_bytes()
"""The boot sector."""
