"""Keep guests from posing as the IPv6 router. No I/O.

An ACL cannot do this, because ovn-northd allows router advertisements and neighbour discovery above every ACL priority.
Nor can port security, which has to admit every link-local address. A QoS rule does see these packets, but can only mark
them. OVN therefore gives the forged ones a DSCP value that is reserved for local use, and a tc filter on each guest's
host interface drops them on delivery. The filter needs no configuration, lasts as long as the interface, and works with
both datapaths.
"""

from ipaddress import IPv6Address
from typing import Any, Final

from plasmacloud.common.network_model.rules import LINK_LOCAL

_DSCP: Final = 63
_LOAD_16, _LOAD_8, _AND, _IF_EQUAL, _RETURN = 0x28, 0x30, 0x54, 0x15, 0x06
_TC_ACT_OK, _TC_ACT_SHOT = 0, 2
_FILTER: Final = (
    # Classic BPF: the opcode, the instructions to skip if true and if false, and the operand.
    (_LOAD_16, 0, 0, 12),  # EtherType
    (_IF_EQUAL, 0, 6, 0x86DD),
    (_LOAD_8, 0, 0, 21),  # hop limit, which is lower in every routed packet
    (_IF_EQUAL, 0, 4, 255),
    (_LOAD_16, 0, 0, 14),  # version and traffic class
    (_AND, 0, 0, 0x0FC0),
    (_IF_EQUAL, 0, 1, _DSCP << 6),
    (_RETURN, 0, 0, _TC_ACT_SHOT),
    (_RETURN, 0, 0, _TC_ACT_OK),
)


def marking_rule(port_group: str, router_mac: str) -> dict[str, Any]:
    """Return the QoS row that marks the packets with which these ports could pose as the router."""
    router = link_local_address(router_mac)
    forged = f"nd_ra || (nd && ip6.src == {router}) || (nd_na && nd.target == {router})"
    match = f"inport == @{port_group} && ({forged})"
    return {"direction": "from-lport", "priority": 1000, "match": match, "action": {"dscp": _DSCP}}


def filter_commands(interface: str) -> list[tuple[str, ...]]:
    """Return the commands that make an interface drop the marked packets. They are safe to repeat."""
    program = ",".join([str(len(_FILTER)), *(" ".join(map(str, instruction)) for instruction in _FILTER)])
    position = ("dev", interface, "egress", "protocol", "all", "pref", "1", "handle", "1")
    return [
        ("tc", "qdisc", "replace", "dev", interface, "clsact"),
        ("tc", "filter", "replace", *position, "bpf", "direct-action", "bytecode", program),
    ]


def link_local_address(mac: str) -> IPv6Address:
    """Return the address that OVN derives from a MAC address: its modified EUI-64 (RFC 4291, appendix A)."""
    octets = bytes.fromhex(mac.replace(":", ""))
    return LINK_LOCAL[int.from_bytes(bytes([octets[0] ^ 2, *octets[1:3], 0xFF, 0xFE, *octets[3:]]))]
