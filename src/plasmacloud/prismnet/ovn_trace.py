"""Trace a packet through OVN's logical flows with ovn-trace(8), to cross-check `common.network_model.trace`."""

from pathlib import Path
from typing import NamedTuple

from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.network_model.nics import derived_mac
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.trace import Packet, member_at
from plasmacloud.prismnet.acls import NUMBERED_PROTOCOLS
from plasmacloud.prismnet.config import run_tool, tls_flags


class Flows(NamedTuple):
    """The result of ovn-trace. ``text`` lists each table that the packet passes through."""

    delivered: bool
    text: str


async def trace_flows(state: NetworkState, packet: Packet, tls: TlsFiles | None) -> Flows | None:
    """Trace a packet, or return None unless both ends are running OVN members. Raises `OvnError`."""
    state = state.of_project(packet.project)
    remotes = state.central.remotes("sb")
    sender, receiver = (state.members.get(member_at(state, each)) for each in (packet.source, packet.destination))
    if sender is None or receiver is None or sender == receiver or not (remotes and sender.hosts and receiver.hosts):
        return None
    network = state.topology.network[sender.network]
    if network.backend != "ovn" or sender.is_shared or receiver.is_shared:
        return None
    ports = f"{packet.protocol}.src == 40000 && {packet.protocol}.dst == {packet.port}"
    ip, ping = ("ip6", "icmp6.type == 128") if ":" in packet.source else ("ip4", "icmp4.type == 8")
    flow = (
        f'inport == "{sender.interface}" && eth.src == {sender.mac} && ip.ttl == 64 && '
        f"eth.dst == {receiver.mac if receiver.network == sender.network else derived_mac(network.gateway)} && "
        f"{ip}.src == {packet.source} && {ip}.dst == {packet.destination} && "
        + {"icmp": ping, **NUMBERED_PROTOCOLS}.get(packet.protocol, ports)
    )
    flags = (f"--db={remotes}", "--no-friendly-names", *["--ct=new"] * 8, *tls_flags(tls))
    text = await run_tool(Path("/"), "ovn-trace", *flags, flow, timeout=5.0)
    return Flows(f'output to "{receiver.interface}"' in text, text)
