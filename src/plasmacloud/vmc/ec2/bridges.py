"""The subnet IDs of host bridges and their VLANs, which are readable so that a configuration can name them. No I/O."""

import re
from typing import Final

from plasmacloud.vmc.model.network_names import BRIDGE

_ID: Final = re.compile(r"subnet-(?:bridge|vlan([1-9][0-9]{0,3}))-([A-Za-z0-9_][A-Za-z0-9_.-]{0,14})")


def bridge_subnet_id(network: str) -> str:
    """Return ``subnet-bridge-vmbr0`` for ``bridge:vmbr0``, and ``subnet-vlan20-vmbr0`` for ``bridge:vmbr0/20``."""
    bridge, _, vlan = network.removeprefix(BRIDGE).partition("/")
    return f"subnet-bridge-{bridge}" if vlan in ("", "0") else f"subnet-vlan{vlan}-{bridge}"


def parse_bridge_subnet(subnet_id: str) -> tuple[str, int] | None:
    """Return the network and the VLAN, or None if the ID is not that of a bridge."""
    found = _ID.fullmatch(subnet_id)
    return None if found is None else (BRIDGE + found[2], int(found[1] or 0))
