"""Keeps guests on the ``user`` network away from the host's loopback services.

QEMU's user-mode network stack (libslirp) opens a host socket for whatever the guest addresses. It maps the gateway
``10.0.2.2``, the broadcast address, ``fec0::/64`` and ``ff02::1`` to loopback, and it connects to a literal
``127.0.0.1``, ``0.0.0.0`` or ``::1`` as given. QEMU has no option against that.

The NIC is therefore not attached to the stack directly. Its frames pass through a datagram socket pair whose two ends
are both in QEMU, and a socket filter (classic BPF, socket(7)) on the stack's end drops those destinations. The kernel
applies the filter, so it needs neither privileges nor another process::

    NIC - dgram netdev = socket pair with filter = dgram netdev - hub - user netdev
"""

import contextlib
import re
import struct
from collections.abc import Sequence
from ipaddress import IPv4Network
from typing import TYPE_CHECKING, Final

from plasmacloud.vmc.sandbox import open_filtered_pair

if TYPE_CHECKING:
    from plasmacloud.vmc.host.qemu.monitor import GuestMonitor

DEFAULT_SUBNET: Final = "10.0.2.0/24"

_USER: Final = re.compile(r"user,id=net(\d+)(?:,net=([\d./]+))?")
_FIRST_FD: Final = 600
_WORD, _HALF, _BYTE, _AND, _EQUAL, _AT_LEAST, _RETURN = 0x20, 0x28, 0x30, 0x54, 0x15, 0x35, 0x06
_ARP, _IPV4, _IPV6 = 0x0806, 0x0800, 0x86DD
_ICMP, _TCP, _UDP, _ICMPV6 = 1, 6, 17, 58
_DNS, _DHCP, _DHCPV6 = 53, 67, 547

_Step = str | tuple[int, int] | tuple[int, int, str, str]
"""A label, an instruction, or a comparison with the labels for true and false, where "" is the next instruction."""


def frame_filter(subnet: str) -> bytes:
    """Return the BPF program that passes a guest's Ethernet frames, except those that could reach host loopback.

    Of the stack's own addresses, only ICMP, DHCP and DNS remain. A port counts only in an unfragmented packet without
    IP options, where its offset is certain.
    """
    network = int(IPv4Network(subnet).network_address)
    gateway, resolver = network + 2, network + 3
    # fmt: off
    return _assemble([
        (_HALF, 12), (_EQUAL, _ARP, "pass", ""), (_EQUAL, _IPV6, "ipv6", ""), (_EQUAL, _IPV4, "", "drop"),
        (_BYTE, 30), (_EQUAL, 0, "drop", ""), (_EQUAL, 127, "drop", ""), (_AT_LEAST, 224, "own", ""),
        (_WORD, 30), (_AND, 0xFFFFFF00), (_EQUAL, network, "", "pass"),
        (_BYTE, 23), (_EQUAL, _ICMP, "pass", ""),
        "own",
        (_BYTE, 14), (_EQUAL, 0x45, "", "drop"),  # no options
        (_HALF, 20), (_AND, 0x3FFF), (_EQUAL, 0, "", "drop"),  # not a fragment
        (_WORD, 30), (_EQUAL, resolver, "dns", ""), (_EQUAL, gateway, "dhcp", ""), (_EQUAL, 0xFFFFFFFF, "dhcp", "drop"),
        "dhcp",
        (_BYTE, 23), (_EQUAL, _UDP, "", "drop"), (_HALF, 36), (_EQUAL, _DHCP, "pass", "drop"),
        "dns",
        (_HALF, 36), (_EQUAL, _DNS, "pass", "drop"),
        "ipv6",
        (_WORD, 38), (_EQUAL, 0, "drop", ""),  # ::, ::1 and IPv4-mapped addresses
        (_AT_LEAST, 0xFE80_0000, "", "pass"),  # link-local, site-local and multicast addresses follow
        (_BYTE, 20), (_EQUAL, _ICMPV6, "pass", ""), (_EQUAL, _UDP, "own6", ""), (_EQUAL, _TCP, "", "drop"),
        "own6",
        (_WORD, 42), (_EQUAL, 0, "", "drop"), (_WORD, 46), (_EQUAL, 0, "", "drop"),
        (_WORD, 38), (_EQUAL, 0xFF02_0000, "dhcp6", ""), (_EQUAL, 0xFEC0_0000, "", "drop"),
        (_WORD, 50), (_EQUAL, 3, "", "drop"), (_HALF, 56), (_EQUAL, _DNS, "pass", "drop"),
        "dhcp6",
        (_WORD, 50), (_EQUAL, 0x1_0002, "", "drop"), (_HALF, 56), (_EQUAL, _DHCPV6, "pass", "drop"),
        "pass",
        (_RETURN, 0xFFFFFFFF),
        "drop",
        (_RETURN, 0),
    ])
    # fmt: on


def _assemble(steps: Sequence[_Step]) -> bytes:
    labels: dict[str, int] = {}
    code: list[tuple[int, int, str, str]] = []
    for step in steps:
        if isinstance(step, str):
            labels[step] = len(code)
        else:
            code.append(step if len(step) == 4 else (*step, "", ""))
    return b"".join(
        struct.pack("HBBI", operation, *(labels[label] - index - 1 if label else 0 for label in targets), value)
        for index, (operation, value, *targets) in enumerate(code)
    )


def _netdevs(slot: int, subnet: str, nic_fd: str, stack_fd: str) -> list[dict[str, object]]:
    """Return the `netdev_add` arguments for one NIC, in the order of their creation."""
    name = f"net{slot}"
    return [
        {"type": "user", "id": f"{name}-user", "net": subnet},
        {"type": "dgram", "id": f"{name}-filtered", "local": {"type": "fd", "str": stack_fd}},
        {"type": "hubport", "id": f"{name}-user-port", "hubid": slot, "netdev": f"{name}-user"},
        {"type": "hubport", "id": f"{name}-filtered-port", "hubid": slot, "netdev": f"{name}-filtered"},
        {"type": "dgram", "id": name, "local": {"type": "fd", "str": nic_fd}},
    ]


def _as_option(netdev: dict[str, object]) -> str:
    words = [str(netdev["type"])]
    for key, value in netdev.items():
        if isinstance(value, dict):
            words += [f"{key}.{inner}={each}" for inner, each in value.items()]
        elif key != "type":
            words.append(f"{key}={value}")
    return ",".join(words)


def filter_user_networks(argv: Sequence[str]) -> tuple[list[str], tuple[tuple[int, bytes], ...]]:
    """Return QEMU's command line with filtered ``user`` netdevs, and the ``pairs`` for `sandbox_command`."""
    words: list[str] = []
    pairs = []
    for word in argv:
        if words[-1:] != ["-netdev"] or (user := _USER.fullmatch(word)) is None:
            words.append(word)
            continue
        slot, subnet = int(user[1]), user[2] or DEFAULT_SUBNET
        number = _FIRST_FD + 2 * slot
        pairs.append((number, frame_filter(subnet)))
        netdevs = _netdevs(slot, subnet, str(number), str(number + 1))
        words[-1:] = [part for netdev in netdevs for part in ("-netdev", _as_option(netdev))]
    return words, tuple(pairs)


async def add_user_network(monitor: "GuestMonitor", slot: int, subnet: str) -> dict[str, object]:
    """Add a filtered user-mode stack to a running QEMU, and return the `netdev_add` arguments for the NIC's end.

    Raises `OSError` or `MonitorError`.
    """
    names = (f"net{slot}-nic", f"net{slot}-stack")
    with contextlib.ExitStack() as stack:
        ends = [stack.enter_context(contextlib.closing(end)) for end in open_filtered_pair(frame_filter(subnet))]
        for name, end in zip(names, ends, strict=True):
            monitor.send_descriptor(end.fileno())
            await monitor.execute("getfd", {"fdname": name})
    *behind, own = _netdevs(slot, subnet, *names)
    for netdev in behind:
        await monitor.execute("netdev_add", netdev)
    return own


def netdev_ids(slot: int) -> list[str]:
    """Return the IDs of all netdevs that a NIC of any kind may have, in the order of their removal."""
    return [str(netdev["id"]) for netdev in reversed(_netdevs(slot, "", "", ""))]


def without_hub_warnings(log: str) -> str:
    """Remove from QEMU's log the warning that it prints for each hub of `filter_user_networks`."""
    return re.sub(r".*warning: hub \d+ with no nics\n", "", log)
