"""Guests on the `user` network keep DHCP, DNS and outbound access, and cannot reach the host's loopback services."""

import contextlib
import socket
import struct
from ipaddress import ip_address

import pytest
from host_rig import qemu_or_skip

from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.host.qemu.user_net import DEFAULT_SUBNET, filter_user_networks, frame_filter
from plasmacloud.vmc.sandbox import open_filtered_pair, sandbox_command
from support.wait import DEADLINE_S, wait_until

ICMP, TCP, UDP, ICMPV6 = 1, 6, 17, 58
MAC = bytes.fromhex("525400123456")
GUEST = ip_address("10.0.2.15").packed
LOOPBACK = ["10.0.2.2", "127.0.0.1", "0.0.0.0", "255.255.255.255"]
WHO_HAS_GATEWAY = (
    b"\xff" * 6 + MAC + struct.pack(">HHHBBH", 0x806, 1, 0x800, 6, 4, 1) + MAC + GUEST + bytes(6) + bytes([10, 0, 2, 2])
)


def frame(destination, port, protocol=UDP, *, options=b"", fragment=0):
    address, body = ip_address(destination), struct.pack(">HHHH", 4000, port, 8 + len(destination), 0)
    body += destination.encode()
    if address.version == 6:
        head = struct.pack(">IHBB", 6 << 28, len(body), protocol, 64) + ip_address("fec0::15").packed + address.packed
        return b"\xff" * 6 + MAC + b"\x86\xdd" + head + body
    length = 20 + len(options)
    head = struct.pack(">BBHHHBBH", 0x40 | length // 4, 0, length + len(body), 1, fragment, 64, protocol, 0)
    head += GUEST + address.packed + options
    checksum = -int.from_bytes(head) % 0xFFFF
    return b"\xff" * 6 + MAC + b"\x08\x00" + head[:10] + checksum.to_bytes(2) + head[12:] + body


def passes(data, subnet=DEFAULT_SUBNET):
    nic, stack = open_filtered_pair(frame_filter(subnet))
    with contextlib.closing(nic), contextlib.closing(stack):
        nic.send(data)
        try:
            return stack.recv(2000, socket.MSG_DONTWAIT) == data
        except BlockingIOError:
            return False


@pytest.mark.parametrize("protocol", [TCP, UDP])
def test_loopback_destinations_are_blocked_in_every_notation(protocol):
    others = ["127.9.9.9", "10.0.2.3", "10.0.2.77", "::1", "::", "::ffff:127.0.0.1", "fec0::2", "fec0::3", "ff02::1"]
    assert [each for each in LOOPBACK + others if passes(frame(each, 7360, protocol))] == []
    assert not any(passes(frame(each, 53, protocol)) for each in [*LOOPBACK, "::1", "fec0::2", "fec0:0:0:1::3"])
    assert not passes(frame("10.0.5.2", 7360, protocol), "10.0.5.0/24")


def test_ip_options_and_fragments_do_not_bypass_the_port_filter():
    assert not passes(frame("10.0.2.2", 7360, options=struct.pack(">HH", 0, 67)))
    assert not passes(frame("10.0.2.2", 67, fragment=1))
    assert not passes(frame("10.0.2.2", 67, fragment=0x2000))
    assert not passes(frame("10.0.2.2", 67, TCP))
    assert not passes(frame("192.0.2.1", 80)[:20])


def test_ordinary_guest_traffic_passes_the_filter():
    needed = [("255.255.255.255", 67), ("10.0.2.2", 67), ("10.0.2.3", 53), ("10.0.2.3", 53, TCP), ("fec0::3", 53)]
    needed += [("10.0.2.2", 0, ICMP), ("ff02::2", 0, ICMPV6), ("fe80::2", 0, ICMPV6), ("ff02::1:2", 547)]
    needed += [("192.0.2.1", 443, TCP), ("10.0.3.2", 22, TCP), ("2001:db8::1", 443, TCP), ("fd00::1", 123)]
    assert [each for each in needed if not passes(frame(*each))] == []
    assert passes(frame("192.0.2.1", 9, fragment=100))
    assert passes(WHO_HAS_GATEWAY)


@pytest.mark.slow
@pytest.mark.parametrize("filtered", [False, True])
def test_qemu_reaches_a_loopback_server_only_without_the_filter(tmp_path, filtered):
    """The test takes the place of the NIC, and sends to a UDP server of its own."""
    qemu = qemu_or_skip()
    argv = [str(qemu.system), *qemu.arguments, "-nodefaults", "-display", "none", "-machine", "none"]
    argv += ["-netdev", "user,id=net0"]
    link = f"dgram,id=test,local.type=unix,local.path={tmp_path}/q,remote.type=unix,remote.path={tmp_path}/t"
    argv += [
        "-netdev",
        link,
        "-netdev",
        "hubport,id=a,hubid=9,netdev=test",
        "-netdev",
        "hubport,id=b,hubid=9,netdev=net0",
    ]
    words, pairs = filter_user_networks(argv) if filtered else (argv, ())
    command = sandbox_command(words, read=qemu.own_files, write=(str(tmp_path),), pairs=pairs)
    process = ManagedProcess("qemu", command, log_path=tmp_path / "qemu.log", env=qemu.full_environment())
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as nic, socket.socket(type=socket.SOCK_DGRAM) as server:
        nic.bind(f"{tmp_path}/t")
        nic.settimeout(DEADLINE_S)
        server.bind(("127.0.0.1", 0))
        server.setblocking(False)
        process.start()
        try:
            wait_until((tmp_path / "q").exists, "QEMU listens")
            for data in (*(frame(each, server.getsockname()[1]) for each in LOOPBACK), WHO_HAS_GATEWAY):
                nic.sendto(data, f"{tmp_path}/q")
            while nic.recv(2000)[12:22] != struct.pack(">HHHBBH", 0x806, 1, 0x800, 6, 4, 2):
                pass  # Frames are handled in order, so the ARP reply comes last.
        finally:
            process.kill()
        arrived = []
        with contextlib.suppress(BlockingIOError):
            while True:
                arrived.append(server.recv(100).decode())
    assert arrived == ([] if filtered else LOOPBACK)
