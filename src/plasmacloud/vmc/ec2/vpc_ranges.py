"""Derives the CIDR blocks of a project's VPC from its subnets. No I/O.

Rules use these blocks to mean "internal only", so a block is wider than its subnet only within the private ranges,
and never reaches into an uplink.
"""

from ipaddress import IPv4Network
from typing import Final

from plasmacloud.common.network_model.topology import Topology

_PRIVATE: Final = tuple(map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")))
_PREFIX_LENGTH: Final = 16
USER_NETWORK: Final = IPv4Network("10.0.2.0/24")
"""The subnet that QEMU's user-mode networking gives each guest."""


def vpc_blocks(topology: Topology, project: str) -> list[IPv4Network]:
    """Return the blocks that contain all of a project's subnets. The block of the oldest subnet is first."""
    uplinks = {router.outside.network for router in topology.router.values() if router.outside is not None}

    def widened(subnet: IPv4Network) -> IPv4Network:
        block = subnet.supernet(new_prefix=min(subnet.prefixlen, _PREFIX_LENGTH))
        return block if any(map(block.subnet_of, _PRIVATE)) and not any(map(block.overlaps, uplinks)) else subnet

    subnets = [network.addresses for network in topology.of_project(project).network.values()]
    return list(dict.fromkeys(map(widened, subnets or [USER_NETWORK])))
