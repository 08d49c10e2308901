"""The kernel's boot ID."""

import functools
from pathlib import Path


@functools.cache
def boot_id() -> str:
    """Return the kernel's random ID, which changes at every boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
