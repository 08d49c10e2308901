"""A VPC's blocks contain its subnets, and no public or uplink addresses besides."""

import pytest

from plasmacloud.common.network_model.topology import Network, Router, Topology
from plasmacloud.vmc.ec2.vpc_ranges import vpc_blocks


@pytest.mark.parametrize(
    ("subnets", "blocks"),
    [
        ([], ["10.0.0.0/16"]),
        (["10.9.1.0/24", "10.1.0.0/24", "10.9.2.0/24"], ["10.9.0.0/16", "10.1.0.0/16"]),
        (["10.0.0.0/12"], ["10.0.0.0/12"]),
        (["198.51.100.0/28"], ["198.51.100.0/28"]),
        (["192.168.5.0/24"], ["192.168.5.0/24"]),
    ],
)
def test_vpc_cidr_blocks_are_derived_from_the_subnets(subnets, blocks):
    networks = {f"n{number}@shop": Network(subnet) for number, subnet in enumerate(subnets)}
    topology = Topology(network=networks, router={"gw": Router((), "192.168.1.2/24")})
    assert [str(block) for block in vpc_blocks(topology, "shop")] == blocks
