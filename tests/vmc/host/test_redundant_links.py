"""Which of a host's links count as independent."""

import socket
import struct

import pytest

from plasmacloud.vmc.host.checks.redundant_links import read_addresses, working_links
from plasmacloud.vmc.host.checks.uplinks import Link

MIIMON = struct.pack("=HHI", 8, 3, 100)
A, B = Link(1, "a"), Link(2, "b")
BRIDGED = [Link(9, "vmbr0", "bridge"), Link(8, "tap0", "tun", 9), Link(7, "container", "veth", 9)]


def bond():
    members = [Link(1, "a", master=3), Link(2, "b", master=3)]
    return [*members, Link(3, "bond0", "bond", 9, settings=MIIMON), *BRIDGED]


@pytest.mark.parametrize(
    ("links", "interfaces", "nics"),
    [
        ([A, B], (1,), ("a",)),
        ([A, B], (1, 2), ("a", "b")),
        ([A, B], (1, 1), ("a",)),
        ([A, B._replace(carrier=False)], (1, 2), ("a",)),
        ([A, Link(4, "a.4", "vlan", parent=1)], (1, 4), ("a",)),
        ([A, Link(4, "wg0", "wireguard")], (1, 4), ("a",)),
        ([A._replace(master=9), B, *BRIDGED], (9, 2), ("a", "b")),
        ([A._replace(master=9), B._replace(master=9), *BRIDGED], (9,), ("vmbr0",)),
        (bond(), (9,), ("bond0",)),
        ([*bond(), Link(4, "bond0.4", "vlan", parent=3)], (9, 4), ("bond0",)),
        ([*bond(), Link(4, "c")], (9, 4), ("bond0", "c")),
    ],
)
def test_each_nic_with_a_carrier_counts_once(links, interfaces, nics):
    numbers = {f"10.0.{network}.1": number for network, number in enumerate(interfaces)}
    assert working_links(list(numbers), numbers, links).nics == nics


def test_the_kernel_names_the_interface_of_an_address():
    assert read_addresses()["127.0.0.1"] == socket.if_nametoindex("lo")
