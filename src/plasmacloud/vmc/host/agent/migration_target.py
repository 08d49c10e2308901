"""The target side of a live migration: an empty guest that waits for the source's memory.

The target starts paused and without a disk connection, under the generation reserved for the migration. Once that
generation is committed and the pool has exported the disk to it, it connects and resumes. If the migration is
abandoned, it is killed like any guest without an owner.
"""

import asyncio
import ipaddress
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from plasmacloud.base.address import Address, is_loopback
from plasmacloud.vmc.host.qemu.command_line import UnusableSpecError
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor, MonitorError, connect
from plasmacloud.vmc.host.qemu.multifd import set_channels
from plasmacloud.vmc.model.devices import Plugged
from plasmacloud.vmc.model.records import Owner, Report, VmSpec
from plasmacloud.vmc.model.running_settings import as_started

_COMPLETE_S: Final = 5.0
"""How long to wait for completion after the source has reported that it sent everything."""
_POLL_S: Final = 0.005
_ANNOUNCEMENTS: Final[dict[str, object]] = {"initial": 10, "step": 50, "max": 200, "rounds": 5}
"""Parameters of `announce-self`, in milliseconds. Announcements are repeated because some may be lost."""


class MemoryLost(MonitorError):
    """The guest's memory is not complete and never will be."""


def as_running(spec: VmSpec, owner: Owner, report: Report | None) -> VmSpec:
    """Return `as_started` with the hardware that the guest's host reports. Raises `UnusableSpecError`."""
    if report is None or (report.uuid, report.generation) != (owner.uuid, owner.generation):
        raise UnusableSpecError(f"{owner.host} has not reported the hardware version of {spec.name}")
    plugged = report.plugged or Plugged()
    size = plugged.board.boot._asdict() if plugged.board else {}  # The queues of devices depend on the size at boot.
    return msgspec.structs.replace(as_started(spec, owner), hardware=report.hardware, devices=plugged.devices, **size)


def own_address(listen: str, pool: Address) -> str:
    """Return the address at which other hosts reach this one. Raises `MonitorError` if there is none.

    ``listen`` is the console address, which the operator chose. If it is a wildcard, the local address on the route to
    ``pool`` is used, since all hosts reach the pool.
    """
    if is_loopback(listen) and not is_loopback(pool.host):
        raise MonitorError(f"the host is unreachable from other machines: it listens on {listen}")
    if not ipaddress.ip_address(listen).is_unspecified:
        return listen
    family = socket.AF_INET6 if ":" in pool.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as towards:
        towards.connect(pool)  # sends nothing
        return str(towards.getsockname()[0])


async def listen(
    path: str, host: str, add_credentials: Callable[[GuestMonitor], Awaitable[dict[str, object]]], channels: int = 0
) -> str:
    """Make the guest listen for an incoming migration on ``host``, and return the address with its port.

    ``path`` is the guest's monitor socket, and ``add_credentials`` returns the TLS parameters. Raises `MonitorError`.
    """
    async with connect(path) as monitor:
        status = await monitor.execute("query-migrate")
        if not status.get("socket-address"):  # otherwise a previous agent has done it
            await monitor.execute("migrate-set-parameters", await add_credentials(monitor))
            await set_channels(monitor, channels)
            await monitor.execute("migrate-incoming", {"uri": f"tcp:{Address(host, 0)}"})
            status = await monitor.execute("query-migrate")
        port = int(status["socket-address"][0]["port"])
    return str(Address(host, port))


async def take_over(path: str, connect_volumes: Callable[[GuestMonitor], Awaitable[None]]) -> None:
    """Wait for the migration, if any, to complete, then connect the guest to its volumes so that it can run.

    Raises `MemoryLost`, which is permanent. Other `MonitorError` and `NoCertificate` errors may be retried.
    """
    async with connect(path) as monitor:
        is_incoming = (await monitor.execute("query-status"))["status"] == "inmigrate"
        if is_incoming or "status" in await monitor.execute("query-migrate"):
            await _wait_until_complete(monitor)
        await connect_volumes(monitor)


async def announce(path: str) -> None:
    """Announce a migrated guest's MAC address, so that switches send its frames to this host.

    QEMU also announces when the memory is complete, but the guest is still paused then and its NIC sends nothing.
    """
    async with connect(path) as monitor:
        await monitor.execute("announce-self", _ANNOUNCEMENTS)


async def _wait_until_complete(monitor: GuestMonitor) -> None:
    deadline_s = time.monotonic() + _COMPLETE_S
    while (status := (await monitor.execute("query-migrate")).get("status")) != "completed":
        if status in ("failed", "cancelled", "none", None) or time.monotonic() > deadline_s:
            raise MemoryLost(f"the guest's memory did not arrive: {status or 'no data received'}")
        await asyncio.sleep(_POLL_S)
