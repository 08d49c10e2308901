"""Read Open vSwitch's tracked connections, and recreate them on another host. No I/O.

Open vSwitch has no command that inserts an entry. Both of its datapaths do run the ``ct`` action on a packet that a
controller submits, so a connection is recreated by a short synthetic exchange that is never sent anywhere. Its
sequence numbers are not the real ones, so `chassis` turns off the checks that depend on them.
"""

import re
import struct
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import Final, Literal, NamedTuple

_FLOW: Final = r"\(src=([^,]+),dst=([^,]+),sport=(\d+),dport=(\d+)\)"
_ENTRY: Final = re.compile(rf"^(tcp|udp),orig={_FLOW},reply={_FLOW}(?:.*?,mark=(\d+))?(?:.*?state=(\w+))?", re.M)
_NUMBERS: Final = {"tcp": 6, "udp": 17}
_NOT_OPEN: Final = ("SYN_SENT", "TIME_WAIT", "LAST_ACK", "CLOSED")
"""A retransmitted SYN creates its own entry. Copying an unanswered one would keep it for days."""
_BLOCKED: Final = 1
"""The bit of the mark with which OVN drops a connection that the rules no longer allow."""
_ACK: Final = 0x10


class Flow(NamedTuple):
    """The addresses and ports of one direction of a connection."""

    source: str
    destination: str
    source_port: int
    destination_port: int


class Tracked(NamedTuple):
    """A tracked connection. Behind a load balancer, the source of ``reply`` is the chosen member."""

    protocol: Literal["tcp", "udp"]
    original: Flow
    reply: Flow
    mark: int = 0

    @property
    def is_translated(self) -> bool:
        """Whether a load balancer or NAT changes its addresses, which only this entry can undo."""
        source, destination, source_port, destination_port = self.original
        return self.reply != (destination, source, destination_port, source_port)

    @property
    def keys(self) -> tuple[tuple[str, Flow], ...]:
        """What identifies the entry. No other entry of its zone can have either key."""
        return (self.protocol, self.original), (self.protocol, self.reply)


def parse_dump(text: str) -> dict[Tracked, str]:
    """Return the TCP and UDP entries in the output of ``dpctl/dump-conntrack``, each with its TCP state or ""."""

    def flow(fields: list[str]) -> Flow:
        return Flow(fields[0], fields[1], int(fields[2]), int(fields[3]))

    return {
        Tracked("tcp" if protocol == "tcp" else "udp", flow(fields[:4]), flow(fields[4:]), int(mark or 0)): state
        for protocol, *fields, mark, state in (match.groups("") for match in _ENTRY.finditer(text))
    }


def open_connections(entries: dict[Tracked, str]) -> set[Tracked]:
    """Return the connections that may still carry data."""
    return {each for each, state in entries.items() if state not in _NOT_OPEN and not each.mark & _BLOCKED}


def plan_copy(wanted: Iterable[Tracked], present: dict[Tracked, str]) -> tuple[set[Tracked], list[Tracked]]:
    """Return the entries to delete because they are in the way, and the connections to create after that."""
    holders = {key: each for each in present for key in each.keys}
    missing = [each for each in wanted if present.get(each) not in ("ESTABLISHED", "")]
    return {holders[key] for each in missing for key in each.keys if key in holders}, missing


def flush_argument(connection: Tracked) -> str:
    """Return the tuple that selects a connection for ``dpctl/flush-conntrack``."""
    flow = connection.original
    ip = "ct_ipv6" if ":" in flow.source else "ct_nw"
    ports = f"ct_tp_src={flow.source_port},ct_tp_dst={flow.destination_port}"
    return f"{ip}_src={flow.source},{ip}_dst={flow.destination},ct_nw_proto={_NUMBERS[connection.protocol]},{ports}"


def replay_commands(connection: Tracked, zone: int) -> Iterator[str]:
    """Yield the lines for ``ovs-ofctl bundle`` that create a connection. Raises `ValueError` for a bad address.

    The first packet creates the entry and the reply establishes it. Only the third gives it Linux's long timeout.
    """
    protocol, original, reply, mark = connection
    translation = ""
    if (reply.source, reply.source_port) != (original.destination, original.destination_port):
        translation = f",nat(dst={_endpoint(reply.source, reply.source_port)})"
    elif (reply.destination, reply.destination_port) != (original.source, original.source_port):
        translation = f",nat(src={_endpoint(reply.destination, reply.destination_port)})"
    commit = f"commit{translation},exec(set_field:{mark}->ct_mark)"
    for flow, action in ((original, commit), (reply, "nat"), (original, "nat")):
        yield f"packet-out in_port=controller packet={frame(protocol, flow).hex()} actions=ct(zone={zone},{action})"


def frame(protocol: str, flow: Flow) -> bytes:
    """Build an Ethernet frame with an empty TCP acknowledgement or UDP datagram."""
    number, addresses = _NUMBERS[protocol], ip_address(flow.source).packed + ip_address(flow.destination).packed
    if protocol == "tcp":
        segment, checksum_at = struct.pack("!2H2I2BH4x", *flow[2:], 1, 1, 5 << 4, _ACK, 0xFFFF), 16
    else:
        segment, checksum_at = struct.pack("!3H2x", *flow[2:], 8), 6
    pseudo_header = addresses + struct.pack("!2H", number, len(segment))
    segment = segment[:checksum_at] + checksum(pseudo_header + segment) + segment[checksum_at + 2 :]
    if ":" in flow.source:
        return bytes(12) + struct.pack("!HIH2B", 0x86DD, 6 << 28, len(segment), number, 64) + addresses + segment
    header = struct.pack("!BxH4x2B", 0x45, 20 + len(segment), 64, number)
    return bytes(12) + b"\x08\x00" + header + checksum(header + addresses) + addresses + segment


def checksum(data: bytes) -> bytes:
    """Return the Internet checksum (RFC 1071) of an even number of bytes. It is never zero, which UDP reserves."""
    return (0xFFFF - int.from_bytes(data) % 0xFFFF).to_bytes(2)


def _endpoint(address: str, port: int) -> str:
    return f"[{ip_address(address)}]:{port}" if ":" in address else f"{ip_address(address)}:{port}"
