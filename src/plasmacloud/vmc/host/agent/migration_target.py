"""The host that a running VM moves to: an empty guest, which waits for the memory of the one that runs elsewhere.

It is started for the generation that the migration has taken, without a way to the disk, and stays paused. When that
generation is in the store, and the pool has opened the disk for it, it gets its way and goes on where the other one
stood still. If the migration is given up it is ended like every guest that has no owner.
"""

import asyncio
import ipaddress
import socket
import time
from typing import Final

import msgspec

from plasmacloud.base.address import Address, is_loopback
from plasmacloud.vmc.host.agent.tls import HostTls
from plasmacloud.vmc.host.qemu import nbd_connection
from plasmacloud.vmc.host.qemu.command_line import UnusableSpecError
from plasmacloud.vmc.host.qemu.monitor import GuestMonitor, MonitorError, connect
from plasmacloud.vmc.model.records import Export, Owner, Report, VmSpec

_COMPLETE_S: Final = 5.0
"""After the other side has said that it has sent everything."""
_POLL_S: Final = 0.005
_ANNOUNCEMENTS: Final[dict[str, object]] = {"initial": 10, "step": 50, "max": 200, "rounds": 5}
"""Milliseconds: some may be lost."""


class MemoryLost(MonitorError):
    """The guest's memory is not complete and never will be."""


def as_started(spec: VmSpec, owner: Owner) -> VmSpec:
    """With the size and the devices that belong to this generation; its user may want others by now."""
    size = {"cpus": owner.cpus or spec.cpus, "memory_mib": owner.memory_mib or spec.memory_mib}
    card = {} if owner.network is None else {"network": owner.network, "segment": owner.segment}
    screen = spec.screen if owner.screen is None else owner.screen
    return msgspec.structs.replace(spec, **size, **card, screen=screen)


def as_running(spec: VmSpec, owner: Owner, report: Report | None) -> VmSpec:
    """Return `as_started` with the hardware version that the guest's host reports. Raises `UnusableSpecError`."""
    if report is None or (report.uuid, report.generation) != (owner.uuid, owner.generation):
        raise UnusableSpecError(f"{owner.host} has not reported the hardware version of {spec.name}")
    return msgspec.structs.replace(as_started(spec, owner), hardware=report.hardware)


def own_address(listen: str, pool: Address) -> str:
    """Where other hosts reach this one. Raises `MonitorError` when they cannot.

    ``listen``: the address of its consoles, for that one was chosen by the operator. If it stands for all addresses,
    the one towards the ``pool`` is taken: all hosts reach that.
    """
    if is_loopback(listen) and not is_loopback(pool.host):
        raise MonitorError(f"it can only be reached from its own machine: it listens on {listen}")
    if not ipaddress.ip_address(listen).is_unspecified:
        return listen
    family = socket.AF_INET6 if ":" in pool.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as towards:
        towards.connect(pool)  # sends nothing
        return str(towards.getsockname()[0])


async def listen(path: str, host: str, tls: HostTls) -> str:
    """Have the guest wait for its memory at an address of this host, and return it with the port.

    ``path``: of its monitor. Raises `MonitorError`.
    """
    async with connect(path) as monitor:
        status = await monitor.execute("query-migrate")
        if not status.get("socket-address"):  # else an agent before this one has done it
            await monitor.execute("migrate-set-parameters", {"tls-creds": await tls.for_listening(monitor)})
            await monitor.execute("migrate-incoming", {"uri": f"tcp:{Address(host, 0)}"})
            status = await monitor.execute("query-migrate")
        port = int(status["socket-address"][0]["port"])
    return str(Address(host, port))


async def take_over(path: str, export: Export, tls: HostTls) -> None:
    """Give a guest whose memory is complete its way to the disk. It can run then.

    Raises `MemoryLost`; any other `MonitorError`, and `NoCertificate`, may be over when it is tried again.
    """
    async with connect(path) as monitor:
        await _wait_until_complete(monitor)
        credentials = await tls.for_connecting(monitor, needed=export.tls)
        await nbd_connection.attach(monitor, nbd_connection.way(export, credentials))


async def announce(path: str) -> None:
    """Have the card of a guest that has just moved say where it is now, so that switches send its frames here.

    QEMU says so as well when the memory is complete; but then the guest stands still, and its card is silent.
    """
    async with connect(path) as monitor:
        await monitor.execute("announce-self", _ANNOUNCEMENTS)


async def _wait_until_complete(monitor: GuestMonitor) -> None:
    deadline_s = time.monotonic() + _COMPLETE_S
    while (status := (await monitor.execute("query-migrate")).get("status")) != "completed":
        if status in ("failed", "cancelled", "none", None) or time.monotonic() > deadline_s:
            raise MemoryLost(f"the guest's memory did not arrive: {status or 'nothing came'}")
        await asyncio.sleep(_POLL_S)
