"""Durations and sizes as people write them: ``300ms``, ``5s``, ``64MiB``.

Settings carry their units in the text, so that a number cannot be mistaken for another unit.
A bare number is refused.
"""

import re

from plasmacloud.base.errors import ConfigError

_DURATION_UNITS = {
    "us": 1e-6,
    "ms": 1e-3,
    "s": 1.0,
    "m": 60.0,
    "h": 3600.0,
    "d": 86400.0,
    "w": 7 * 86400.0,
    "y": 365 * 86400.0,
}
_SIZE_UNITS: dict[str, int] = {
    "b": 1,
    **{f"{prefix}b": 1000**power for power, prefix in enumerate("kmgtp", 1)},
    **{prefix + rest: 1024**power for power, prefix in enumerate("kmgtp", 1) for rest in ("", "i", "ib")},
}
"""Units in lower case. A single letter is binary, as in QEMU, virsh and Docker."""
_DURATION = re.compile(r"(\d+(?:\.\d+)?)(us|ms|s|m|h|d|w|y)")
_BIT_RATE = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,12})?) ?([MmGg])(?:bit(?:/s)?|bps)")
_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*([A-Za-z]+)")


def parse_duration(text: str) -> float:
    """Parse a duration such as ``200ms``, ``1h30m`` or ``2w`` into seconds.

    Raises `ConfigError` for anything else, including a bare number.
    """
    total = 0.0
    at = 0
    for match in _DURATION.finditer(text):
        if match.start() != at:
            break
        total += float(match[1]) * _DURATION_UNITS[match[2]]
        at = match.end()
    if at == 0 or at != len(text):
        raise ConfigError(f"{text!r} is not a duration", hint="write a number with a unit, such as 200ms, 5s or 1h30m")
    return total


def format_elapsed(took_ns: int, *, decimals: int = 1) -> str:
    """Format a duration roughly, as ``3.4 s``, ``2 min``, ``5 h`` or ``6 days``. ``decimals`` applies to seconds."""
    seconds = max(0.0, took_ns / 1e9)
    if seconds < 60:
        return f"{seconds:.{decimals}f} s"
    if seconds < 3600:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.0f} h" if seconds < 2 * 86_400 else f"{seconds / 86_400:.0f} days"


def format_duration(seconds: float, *, decimals: int | None = None) -> str:
    """Format a duration exactly and compactly: ``850us``, ``12.3ms``, ``4.20s``, ``3m05s``.

    With ``decimals``, anything below a minute is given in seconds.
    """
    if seconds < 0:
        return "-" + format_duration(-seconds, decimals=decimals)
    if decimals is not None and seconds < 60:
        return f"{seconds:.{decimals}f}s"
    if seconds < 1e-3:
        return f"{seconds * 1e6:.0f}us"
    if seconds < 1:
        return f"{seconds * 1e3:.1f}ms"
    if seconds < 60:
        return f"{seconds:.2f}s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02d}m{rest:02d}s" if hours else f"{minutes}m{rest:02d}s"


def counted(number: int, noun: str) -> str:
    """Format a number with its noun, as in ``1 image`` or ``2,000 VMs``."""
    return f"{number:,} {noun}{'s' * (number != 1)}"


def parse_size(text: str) -> int:
    """Parse a size such as ``4G``, ``64MiB`` or ``1.5GB`` into bytes. Raises `ConfigError` for anything else."""
    match = _SIZE.fullmatch(text.strip())
    if match is None or match[2].lower() not in _SIZE_UNITS:
        raise ConfigError(f"{text!r} is not a size", hint="write a number with a unit, such as 512M, 4GiB or 1.5TB")
    return round(float(match[1]) * _SIZE_UNITS[match[2].lower()])


def parse_bit_rate(text: str) -> int:
    """Parse a rate such as ``100Mbit`` or ``2.5Gbit/s`` into whole Mbit/s. Raises `ConfigError`."""
    if text == "0":
        return 0
    if (match := _BIT_RATE.fullmatch(text.strip())) is None:
        raise ConfigError(f"{text!r} is not a rate in bits per second", hint="write it like 100Mbit or 2.5Gbit")
    whole, _, decimals = match[1].partition(".")
    scale: int = 10 ** len(decimals)
    rate_mbit, rest = divmod(int(whole + decimals) * (1000 if match[2] in "Gg" else 1), scale)
    if rest:
        raise ConfigError(f"{text!r} is not a whole number of Mbit/s")
    return rate_mbit


def format_size(size_bytes: int) -> str:
    """Format a size in binary units: ``512 B``, ``1.5 KiB``, ``64.0 MiB``."""
    value = float(size_bytes)
    for unit in ("B", "KiB", "MiB"):
        if abs(value) < 1024:
            return f"{value:.0f} B" if unit == "B" else f"{value:.1f} {unit}"
        value /= 1024
    return f"{value:.1f} GiB"
