"""Decides whether a migration uses several connections, each with a thread of its own for TLS.

QEMU 7.2 frees the channels of a cancelled migration while they may still be connecting, which can kill the guest.
QEMU 10 waits for them, but its migration thread can block permanently if a connection breaks at the moment when the
channels synchronize. With our machine type they would do that twenty times a second. `SYNC_PER_PASS` reduces it to once
in each pass, but changes the stream, so both ends must have been started with it. The passes of a small guest are too
short for that to help, or for multifd to matter.
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from plasmacloud.vmc.host.qemu.monitor import GuestMonitor
    from plasmacloud.vmc.model.records import Owner

SYNC_PER_PASS: Final = "migration.multifd-flush-after-each-section=off"
_FIRST_VERSION: Final = (10,)
_LEAST_MEMORY_MIB: Final = 2048
_MAX_CHANNELS: Final = 8
_CPUS_PER_CHANNEL: Final = 4


def multifd_options(version: tuple[int, ...], memory_mib: int) -> tuple[str, ...]:
    """Return the options of a QEMU that should migrate with multifd, and otherwise none."""
    return ("-global", SYNC_PER_PASS) if version >= _FIRST_VERSION and memory_mib >= _LEAST_MEMORY_MIB else ()


def channel_count(host_cpus: int, owner: "Owner") -> int:
    """Return the channels for a VM's migration, or 0 for a single stream. An optional move never risks the deadlock."""
    if owner.unthrottled_generation == owner.next_generation:
        return 0
    return min(_MAX_CHANNELS, max(2, host_cpus // _CPUS_PER_CHANNEL))


async def set_channels(monitor: "GuestMonitor", channels: int) -> None:
    """Configure either end. This is also needed for 0, because QEMU keeps the settings of its previous migration."""
    capability = {"capability": "multifd", "state": bool(channels)}
    await monitor.execute("migrate-set-capabilities", {"capabilities": [capability]})
    if channels:
        await monitor.execute("migrate-set-parameters", {"multifd-channels": channels})
