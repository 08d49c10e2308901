"""Decides whether a migration uses several connections, each with a thread of its own for TLS.

QEMU 7.2 frees the channels of a cancelled migration while they may still be connecting, which crashes the source and
so kills the guest. The source therefore needs version 10, which waits for its channels. A target is never older.
"""

from typing import Final

from plasmacloud.vmc.host.qemu.monitor import GuestMonitor
from plasmacloud.vmc.model.records import HostRecord

_FIRST_SAFE_MAJOR: Final = 10
_MAX_CHANNELS: Final = 8
_CPUS_PER_CHANNEL: Final = 4


def offered_channels(source: HostRecord | None, qemu: str) -> int:
    """Return the channels for a guest that runs on this host with this version of QEMU, or 0 for a single stream."""
    major = qemu.partition(".")[0]
    if source is None or not source.multifd or not major.isdecimal() or int(major) < _FIRST_SAFE_MAJOR:
        return 0
    return min(_MAX_CHANNELS, max(2, source.cpus // _CPUS_PER_CHANNEL))


async def set_channels(monitor: GuestMonitor, channels: int) -> None:
    """Configure either end. This is also needed for 0, because QEMU keeps the settings of its previous migration."""
    capability = {"capability": "multifd", "state": bool(channels)}
    await monitor.execute("migrate-set-capabilities", {"capabilities": [capability]})
    if channels:
        await monitor.execute("migrate-set-parameters", {"multifd-channels": channels})
