"""A rule of a security group: ``tcp/443``, ``udp/5000-5010 from 10.0.0.0/8``, ``icmp from admins``, ``any to lan``."""

import re
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network
from typing import Final, Literal, NamedTuple

from plasmacloud.base.errors import reported_as
from plasmacloud.common.network_model.errors import InvalidNetwork

ANYWHERE: Final = IPv4Network("0.0.0.0/0")
ANYWHERE6: Final = IPv6Network("::/0")
LINK_LOCAL: Final = IPv6Network("fe80::/64")
ALL_PORTS: Final = range(1, 65536)
Direction = Literal["from", "to"]
_BYTE: Final = r"(?:25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)"
_RULE: Final = re.compile(
    rf"(?:(any|icmp(?:/{_BYTE}){{0,2}}|vrrp|esp)|(tcp|udp)(?:/(\d{{1,5}})(?:-(\d{{1,5}}))?)?)(?: (from|to) ([^\s%]+))?",
    re.ASCII,
)


class Rule(NamedTuple):
    """A parsed security group rule. ``peer`` is the remote subnet, or the name of a group or network."""

    protocol: str
    """For ICMP, it may be followed by a type and a code, as in ``icmp/8/0``. Such a rule applies only to IPv4."""
    ports: range
    peer: IPv4Network | IPv6Network | str

    @property
    def icmp_type(self) -> tuple[int, ...]:
        """The ICMP type and code, as far as the rule selects them."""
        return tuple(map(int, self.protocol.split("/")[1:]))

    def covers(self, protocol: str, port: int) -> bool:
        """Return whether the rule matches this protocol and port, ignoring the peer. ``icmp`` stands for a ping."""
        is_ping = protocol == "icmp" and self.icmp_type in ((8,), (8, 0))
        return is_ping or (self.protocol in ("any", protocol) and port in self.ports)


def normalized(text: str) -> str:
    """Return a rule in its stored form: lower case, with single spaces."""
    return " ".join(text.lower().split())


@lru_cache(maxsize=4096)
def parse_rule(text: str, direction: Direction) -> Rule:
    """Parse a rule. ``direction`` is the keyword expected before the peer. Raises `InvalidNetwork`."""
    found = _RULE.fullmatch(normalized(text))
    if found is None or found[5] not in (None, direction):
        hint = f"examples: tcp/443, 'udp/5000-5010 {direction} 10.0.0.0/8', 'icmp/8 {direction} GROUP', vrrp, esp, any"
        raise InvalidNetwork(f"{text!r} is not a valid rule", hint=hint)
    ports = range(int(found[3]), int(found[4] or found[3]) + 1) if found[3] else ALL_PORTS
    if not ports or ports[0] not in ALL_PORTS or ports[-1] not in ALL_PORTS:
        raise InvalidNetwork(f"{text!r}: ports must be between 1 and 65535, the lower one first")
    peer = found[6] or str(ANYWHERE)
    if ":" in peer and "/" in (found[1] or ""):
        raise InvalidNetwork(f"{text!r}: an ICMP type can be selected only for IPv4")
    with reported_as(InvalidNetwork, f"{text!r}: invalid IPv{6 if ':' in peer else 4} address or subnet", ValueError):
        if ":" in peer:
            return Rule(found[1] or found[2], ports, IPv6Network(peer))
        return Rule(found[1] or found[2], ports, IPv4Network(peer) if "." in peer else peer)
