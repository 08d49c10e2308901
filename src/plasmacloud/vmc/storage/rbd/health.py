"""Reads Ceph's health and the free space of a pool."""

import secrets
from typing import Any, Final

import msgspec

from plasmacloud.vmc.storage.shared.ceph.librados import Ceph

_SIGNIFICANT_BITS: Final = 8
"""Sizes are rounded, so that the records in the store do not change with every write of a guest."""


class CephHealth(msgspec.Struct, frozen=True, kw_only=True):
    """Ceph as one host sees it. The sizes are net of replication, and 0 if no manager reports them."""

    problem: str = ""  # why this host cannot use Ceph
    status: str = ""
    warning: str = ""
    free_bytes: int = 0
    total_bytes: int = 0


def read_health(ceph: Ceph) -> CephHealth:
    """Ask the monitors, and test a random OSD of the pool. Raises `CephError`."""
    ceph.read(f"probe.{secrets.token_hex(4)}")
    return parse_health(ceph.command("health"), ceph.command("df", detail="detail"), ceph.config.ceph_pool)


def parse_health(health: dict[str, Any], usage: dict[str, Any], ceph_pool: str) -> CephHealth:
    """Interpret the output of `ceph health` and `ceph df detail`."""
    messages = [check["summary"]["message"] for check in health["checks"].values() if not check.get("muted")]
    stats: dict[str, int] = next((pool["stats"] for pool in usage["pools"] if pool["name"] == ceph_pool), {})
    stored, free = stats.get("stored", 0), stats.get("max_avail", 0)
    if quota := stats.get("quota_bytes"):
        free = min(free, max(0, quota - stored))
    return CephHealth(
        status=health["status"],
        warning="; ".join(messages),
        free_bytes=_rounded(free),
        total_bytes=_rounded(stored + free),
    )


def _rounded(size: int) -> int:
    dropped = max(0, size.bit_length() - _SIGNIFICANT_BITS)
    return size >> dropped << dropped
