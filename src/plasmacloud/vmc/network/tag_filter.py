"""Keeps a TAP interface off the tagged VLANs of its bridge, which passes tags on unless it is VLAN-aware."""

from typing import Final

from plasmacloud.vmc.network.bridges import iproute

_LOAD_32, _LOAD_16, _IF_EQUAL, _RETURN = 0x20, 0x28, 0x15, 0x06
_SKF_AD_VLAN_TAG_PRESENT: Final = 0xFFFFF030
_TC_ACT_UNSPEC, _TC_ACT_SHOT = 0xFFFFFFFF, 2
_FILTER: Final = (
    # Classic BPF: the opcode, the instructions to skip if true and if false, and the operand.
    (_LOAD_32, 0, 0, _SKF_AD_VLAN_TAG_PRESENT),  # The kernel has usually moved the tag out of the frame.
    (_IF_EQUAL, 0, 4, 0),
    (_LOAD_16, 0, 0, 12),  # EtherType
    (_IF_EQUAL, 2, 0, 0x8100),  # 802.1Q
    (_IF_EQUAL, 1, 0, 0x88A8),  # 802.1ad
    (_RETURN, 0, 0, _TC_ACT_UNSPEC),  # on to the filter of `tap_limits`
    (_RETURN, 0, 0, _TC_ACT_SHOT),
)


def drop_tagged_frames(tap: str) -> None:
    """Make an interface drop tagged frames in both directions for as long as it exists. Raises `ConfigError`."""
    program = ",".join([str(len(_FILTER)), *(" ".join(map(str, instruction)) for instruction in _FILTER)])
    iproute("tc", "qdisc", "replace", "dev", tap, "clsact")
    for direction in ("ingress", "egress"):
        position = ("dev", tap, direction, "protocol", "all", "pref", "1", "handle", "1")
        iproute("tc", "filter", "replace", *position, "bpf", "direct-action", "bytecode", program)
