"""Keeps a storage server's resync rate in step with the cluster's setting and with the speed of its link."""

import asyncio
import socket
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from plasmacloud.base import netlink
from plasmacloud.base.address import parse_address
from plasmacloud.base.logging import get_logger
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.resync_rate import RESYNC_RATE_KEY, decode_resync_rate
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit
from plasmacloud.vmc.storage.builtin.settings import AUTOMATIC_RATE, DEFAULT_RESYNC_RATE
from plasmacloud.vmc.storage.shared.workers import in_thread

_ADDRESS: Final = struct.Struct("B3xI")  # struct ifaddrmsg
_RTM_GETADDR: Final = 22
_IFA_ADDRESS: Final = 1
_MEASURE_S: Final = 60.0

log = get_logger("pool")


class RateControl:
    """Adjusts ``limit``. The cluster's setting overrides ``own_rate``, which may be `AUTOMATIC_RATE`."""

    def __init__(self, own_rate: int, address: str) -> None:
        self._is_automatic, self._address = own_rate == AUTOMATIC_RATE, address
        self._own_rate = DEFAULT_RESYNC_RATE if self._is_automatic else own_rate
        self._cluster_rate: int | None = None
        self.limit = RateLimit(self._own_rate)

    async def run(self) -> None:
        while self._is_automatic:
            self._own_rate = await in_thread(automatic_rate, parse_address(self._address).host)
            self._apply()
            await asyncio.sleep(_MEASURE_S)

    def follow(self, view: Mapping[str, KeyValue]) -> None:
        self._cluster_rate = decode_resync_rate(view.get(RESYNC_RATE_KEY))
        self._apply()

    def _apply(self) -> None:
        if (rate := self._own_rate if self._cluster_rate is None else self._cluster_rate) != self.limit.rate:
            log.info("changed the resync rate", bytes_per_s=rate)
            self.limit.rate = rate


def automatic_rate(host: str, interfaces: Path = Path("/sys/class/net")) -> int:
    """Return half of the link's speed in bytes per second, and at least `DEFAULT_RESYNC_RATE`. This blocks."""
    try:
        speed_mbit = max((_speed_mbit(interfaces / name) for name in _interfaces_of(host)), default=0)
    except OSError:
        speed_mbit = 0
    return max(DEFAULT_RESYNC_RATE, speed_mbit * 1_000_000 // 8 // 2)


def _interfaces_of(host: str) -> list[str]:
    addresses, names = {each[4][0] for each in socket.getaddrinfo(host, None)}, []
    for message in netlink.request(socket.NETLINK_ROUTE, _RTM_GETADDR, bytes(_ADDRESS.size), dump=True):
        family, index = _ADDRESS.unpack_from(message)
        packed = netlink.attributes(message[_ADDRESS.size :]).get(_IFA_ADDRESS)
        if packed and family in (socket.AF_INET, socket.AF_INET6) and socket.inet_ntop(family, packed) in addresses:
            names.append(socket.if_indextoname(index))
    return names


def _speed_mbit(interface: Path) -> int:
    """Return the speed of the NIC or bond below an interface. Bridges and TAP interfaces report fictitious speeds."""
    if not ((interface / "device").exists() or (interface / "bonding").exists()):
        return max(map(_speed_mbit, interface.glob("lower_*")), default=0)
    try:
        return int((interface / "speed").read_text())
    except OSError:  # The link is down.
        return 0
