"""Translate security groups into OVN port groups and ACLs, in the match syntax of ovn-sb(5). No I/O.

Replies are normally allowed by the host's connection tracking, whose state does not migrate with a VM. For a VM that
has moved, each rule therefore also allows TCP segments in the reverse direction, as long as they cannot open a
connection.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from plasmacloud.common.authorization.projects import qualify
from plasmacloud.common.authorization.records import DEFAULT_PROJECT
from plasmacloud.common.network_model.rules import ALL_PORTS, ANYWHERE, Rule, parse_rule
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import SecurityGroup, Topology
from plasmacloud.prismnet.rows import Ref, Rows

_MOVED: Final = "moved"
_MID_STREAM: Final = "tcp.flags == 0x010/0x012"  # ACK, and not SYN
_FIRST_CLIENT_PORT: Final = 32768  # Linux's first ephemeral port; Windows starts higher
_MAX_ACL_NAME: Final = 63
_IN, _OUT = "to-lport", "from-lport"


def group_rows(state: NetworkState, project: str = DEFAULT_PROJECT) -> Rows:
    """Return the port group and ACL rows of the security groups in one project's state."""
    rows: Rows = {}
    moved = _spelled(qualify(_MOVED, project))
    members = {name: it for name, it in state.members.items() if state.topology.network[it.network].backend == "ovn"}

    def port_group(name: str, names: Iterable[str], acls: list[Ref]) -> None:
        ports = [Ref("Logical_Switch_Port", members[each].interface) for each in names if each in members]
        rows[Ref("Port_Group", name)] = {"name": name, "ports": ports, "acls": acls}

    for name, group in state.topology.group.items():
        acls = []
        for direction, action, packets in _acls(state.topology, group, moved):
            match = f"{'outport' if direction == _IN else 'inport'} == @{_identifier(name)} && {packets}"
            acls.append(Ref("ACL", match))
            priority = 1000 if action == "drop" else 1001
            rows[acls[-1]] = {
                "name": name[:_MAX_ACL_NAME],
                "direction": direction,
                "priority": priority,
                "match": match,
                "action": action,
            }
        port_group(_identifier(name), group.members, acls)
    if rows:
        port_group(moved, (name for name, member in members.items() if member.moved), [])
    return rows


def _identifier(group: str) -> str:
    return "group_" + _spelled(group)


def _spelled(name: str) -> str:
    """Return a full name in the characters of OVN's identifiers, in a way that keeps different names apart."""
    return name.replace("-", "_").replace("@", ".")


def _acls(topology: Topology, group: SecurityGroup, moved: str) -> Iterator[tuple[str, str, str]]:
    yield _IN, "drop", "ip"
    yield _OUT, "drop", "ip"
    gateways = ", ".join(sorted(str(network.gateway) for network in topology.network.values()))
    yield _OUT, "allow-related", f"ip4.dst == {{{gateways} 255.255.255.255}} && udp.dst == {{53, 67}}"
    for text in group.allow:
        rule = parse_rule(text, "from")
        yield _IN, "allow-related", _match(topology, rule, peer="src", service="dst")
        if rule.protocol in ("tcp", "any"):
            back = _match(topology, rule, peer="dst", service="src")
            yield _OUT, "allow-related", f"{back} && ip4.src == ${moved}_ip4 && {_MID_STREAM}"
    for text in group.allow_out:
        rule = parse_rule(text, "to")
        yield _OUT, "allow-related", _match(topology, rule, peer="dst", service="dst")
        if rule.protocol in ("tcp", "any"):
            back = f"{_match(topology, rule, peer='src', service='src')} && tcp.dst >= {_FIRST_CLIENT_PORT}"
            yield _IN, "allow-related", f"{back} && ip4.dst == ${moved}_ip4 && {_MID_STREAM}"


def _match(topology: Topology, rule: Rule, *, peer: str, service: str) -> str:
    """Build a rule's match. ``peer`` and ``service`` say whether each is the packet's "src" or "dst"."""
    parts = ["ip4"]
    if isinstance(rule.peer, str):
        network = topology.network.get(rule.peer)
        parts.append(f"ip4.{peer} == " + (f"${_identifier(rule.peer)}_ip4" if network is None else network.subnet))
    elif rule.peer != ANYWHERE:
        parts.append(f"ip4.{peer} == {rule.peer}")
    if len(rule.ports) == 1:
        parts.append(f"{rule.protocol}.{service} == {rule.ports[0]}")
    elif rule.ports != ALL_PORTS:
        parts.append(f"{rule.ports[0]} <= {rule.protocol}.{service} <= {rule.ports[-1]}")
    elif rule.protocol != "any":
        parts.append(rule.protocol)
    return " && ".join(parts)
