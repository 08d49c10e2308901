"""Limits the bandwidth of a TAP interface on a bridge, in both directions, with tc-tbf(8).

The kernel can delay only what an interface sends, which for a TAP interface is what the guest receives. What the guest
sends is therefore redirected through an IFB interface. That interface is created first and removed last, so it marks
a TAP interface that may have a limit.
"""

import re
import zlib
from typing import Final

from plasmacloud.common.network_model.interfaces import interfaces
from plasmacloud.common.network_model.nics import burst_bytes
from plasmacloud.vmc.network.bridges import iproute

_LONGEST_DELAY: Final = "50ms"
_AFTER_TAG_FILTER: Final = "2"


def ifb_name(tap: str) -> str:
    return f"plifb-{zlib.crc32(tap.encode()):08x}"


def may_be_limited(tap: str) -> bool:
    return ifb_name(tap) in interfaces()


def limit_tap(tap: str, limit_mbit: int) -> None:
    """Set the limit of each direction, or lift it with 0. This blocks, and can be repeated. Raises `ConfigError`."""
    ifb = ifb_name(tap)
    if not limit_mbit:
        if may_be_limited(tap):
            for priority in _redirections(tap):
                iproute("tc", "filter", "delete", "dev", tap, "ingress", "pref", priority)
            if "qdisc tbf " in iproute("tc", "qdisc", "show", "dev", tap):
                iproute("tc", "qdisc", "delete", "dev", tap, "root")
            remove_ifb(tap)
        return
    if not may_be_limited(tap):
        iproute("ip", "link", "add", "name", ifb, "type", "ifb")
    iproute("ip", "link", "set", "dev", ifb, "up")
    bucket = ("rate", f"{limit_mbit}mbit", "burst", str(burst_bytes(limit_mbit)), "latency", _LONGEST_DELAY)
    for interface in (ifb, tap):
        iproute("tc", "qdisc", "replace", "dev", interface, "root", "handle", "1:", "tbf", *bucket)
    iproute("tc", "qdisc", "replace", "dev", tap, "clsact")
    priority = min(_redirections(tap), default=_AFTER_TAG_FILTER)
    position = ("dev", tap, "ingress", "protocol", "all", "pref", priority, "handle", "800::800")
    redirect = ("u32", "match", "u32", "0", "0", "action", "mirred", "egress", "redirect", "dev", ifb)
    iproute("tc", "filter", "replace", *position, *redirect)


def _redirections(tap: str) -> set[str]:
    """Return the priorities of the filters that redirect an interface's frames."""
    return set(re.findall(r"pref (\d+) u32", iproute("tc", "filter", "show", "dev", tap, "ingress")))


def remove_ifb(tap: str) -> None:
    """Remove what would remain of a TAP interface's limit once that interface has gone. Raises `ConfigError`."""
    if may_be_limited(tap):
        iproute("ip", "link", "delete", "dev", ifb_name(tap))
