"""The kernel's boot ID."""

from pathlib import Path


def boot_id() -> str:
    """Return the kernel's random ID, which changes at every boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
