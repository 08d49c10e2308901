"""Limits the bandwidth of a TAP interface on a bridge, in both directions, with tc-tbf(8).

The kernel can delay only what an interface sends, which for a TAP interface is what the guest receives. What the guest
sends is therefore redirected through an IFB interface. That interface is created first and removed last, so it marks
a TAP interface that may have a limit.
"""

import zlib
from typing import Final

from plasmacloud.common.network_model.interfaces import interfaces
from plasmacloud.common.network_model.nics import burst_bytes
from plasmacloud.vmc.network.bridges import iproute

_LONGEST_DELAY: Final = "50ms"


def ifb_name(tap: str) -> str:
    return f"plifb-{zlib.crc32(tap.encode()):08x}"


def may_be_limited(tap: str) -> bool:
    return ifb_name(tap) in interfaces()


def limit_tap(tap: str, limit_mbit: int) -> None:
    """Set the limit of each direction, or lift it with 0. This blocks, and can be repeated. Raises `ConfigError`."""
    ifb = ifb_name(tap)
    if not limit_mbit:
        if may_be_limited(tap):
            for queue in ("clsact", "root"):
                shown = iproute("tc", "qdisc", "show", "dev", tap)
                if ("qdisc tbf " if queue == "root" else "qdisc clsact ") in shown:
                    iproute("tc", "qdisc", "delete", "dev", tap, queue)
            remove_ifb(tap)
        return
    if not may_be_limited(tap):
        iproute("ip", "link", "add", "name", ifb, "type", "ifb")
    iproute("ip", "link", "set", "dev", ifb, "up")
    bucket = ("rate", f"{limit_mbit}mbit", "burst", str(burst_bytes(limit_mbit)), "latency", _LONGEST_DELAY)
    for interface in (ifb, tap):
        iproute("tc", "qdisc", "replace", "dev", interface, "root", "handle", "1:", "tbf", *bucket)
    iproute("tc", "qdisc", "replace", "dev", tap, "clsact")
    position = ("dev", tap, "ingress", "protocol", "all", "pref", "1", "handle", "800::800")
    redirect = ("u32", "match", "u32", "0", "0", "action", "mirred", "egress", "redirect", "dev", ifb)
    iproute("tc", "filter", "replace", *position, *redirect)


def remove_ifb(tap: str) -> None:
    """Remove what would remain of a TAP interface's limit once that interface has gone. Raises `ConfigError`."""
    if may_be_limited(tap):
        iproute("ip", "link", "delete", "dev", ifb_name(tap))
