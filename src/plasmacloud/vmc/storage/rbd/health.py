"""Reads Ceph's health and the free space of a pool."""

import asyncio
import errno
from typing import Any, Final

import msgspec

from plasmacloud.vmc.storage.shared.ceph.librados import Ceph, CephError, ignoring
from plasmacloud.vmc.storage.shared.workers import in_thread

_PROBES: Final = 16
_SIGNIFICANT_BITS: Final = 8
"""Sizes are rounded, so that the records in the store do not change with every write of a guest."""


class CephHealth(msgspec.Struct, frozen=True, kw_only=True):
    """Ceph as one host sees it. The sizes are net of replication, and 0 if no manager reports them."""

    problem: str = ""  # why this host cannot use Ceph
    status: str = ""
    warning: str = ""
    has_osds_down: bool = False
    stalls: bool = False  # see `PoolRecord.stalls`
    free_bytes: int = 0
    total_bytes: int = 0


async def probe(ceph: Ceph) -> CephHealth:
    """Read the same objects as every other host, and ask the monitors. Raises `CephError`."""

    def responds(number: int) -> bool:
        with ignoring(errno.ETIMEDOUT):
            ceph.read(f"probe.{number}")
            return True
        return False

    reads = asyncio.gather(*(in_thread(responds, number) for number in range(_PROBES)))
    health, responses = await asyncio.gather(in_thread(read_health, ceph), reads)
    if all(responses):
        return health
    if any(responses) and (health.has_osds_down or health.stalls):  # This host is no worse off than any other.
        return msgspec.structs.replace(health, stalls=True)
    raise CephError(errno.ETIMEDOUT, "read from Ceph")


def read_health(ceph: Ceph) -> CephHealth:
    """Ask the monitors. Raises `CephError`."""
    pools = ceph.config.ceph_pool, ceph.option("rbd_default_data_pool")
    return parse_health(ceph.command("health"), ceph.command("df", detail="detail"), *pools)


def parse_health(health: dict[str, Any], usage: dict[str, Any], ceph_pool: str, data_pool: str = "") -> CephHealth:
    """Interpret the output of `ceph health` and `ceph df detail`."""
    messages = [check["summary"]["message"] for check in health["checks"].values() if not check.get("muted")]
    stored, free = _space(usage, data_pool or ceph_pool)
    if not _space(usage, ceph_pool)[1]:  # A write also updates the image's metadata.
        free = 0
    return CephHealth(
        status=health["status"],
        warning="; ".join(messages),
        has_osds_down="OSD_DOWN" in health["checks"],
        stalls="PG_AVAILABILITY" in health["checks"],
        free_bytes=_rounded(free),
        total_bytes=_rounded(stored + free),
    )


def _space(usage: dict[str, Any], ceph_pool: str) -> tuple[int, int]:
    stats: dict[str, int] = next((pool["stats"] for pool in usage["pools"] if pool["name"] == ceph_pool), {})
    stored, free = stats.get("stored", 0), stats.get("max_avail", 0)
    if quota := stats.get("quota_bytes"):
        free = min(free, max(0, quota - stored))
    return stored, free


def _rounded(size: int) -> int:
    dropped = max(0, size.bit_length() - _SIGNIFICANT_BITS)
    return size >> dropped << dropped
