"""The built-in Linux guest: Debian's kernel, ext4 and SQLite, committing numbered transactions.

The guest prints each transaction on its serial console after COMMIT has returned. `parse_console` reads these
acknowledgements and `inspect_disk` reads what a disk holds, so a caller can check that no acknowledged transaction
was lost. `ensure_image` builds the disk image from Debian packages and caches it. The build downloads about 40 MB,
needs no root and installs nothing.

The disk has 128 MiB. When it is full, the guest prints ``FAILED``.
"""

from plasmacloud.guests.linux.cache import cached_image, ensure_image
from plasmacloud.guests.linux.console import Boot, Commit, parse_console
from plasmacloud.guests.linux.inspection import DiskReport, TransactionRange, inspect_disk
from plasmacloud.guests.linux.recipes import IMAGE, MEMORY_MIB

__all__ = [
    "IMAGE",
    "MEMORY_MIB",
    "Boot",
    "Commit",
    "DiskReport",
    "TransactionRange",
    "cached_image",
    "ensure_image",
    "inspect_disk",
    "parse_console",
]
