"""Translate security groups into OVN port groups and ACLs, in the match syntax of ovn-sb(5). No I/O.

Replies are allowed by the host's connection tracking, which `handover` moves with a VM. That needs both hosts' network
roles, and a migration does not wait for them. For a VM that has moved, each rule therefore also allows TCP segments in
the reverse direction, as long as they cannot open a connection.

Every port with an IPv6 address is also in one port group of its project. That group's ACLs below the security groups'
priorities do what NAT does for IPv4: they refuse connections from outside. Those above apply whatever the rules say.
"""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import Final, NamedTuple

from plasmacloud.common.network_model.dual_stack import UNICAST
from plasmacloud.common.network_model.rules import (
    ALL_PORTS,
    ANYWHERE,
    ANYWHERE6,
    LINK_LOCAL,
    Direction,
    Rule,
    parse_rule,
)
from plasmacloud.common.network_model.state import Member, NetworkState
from plasmacloud.common.network_model.topology import SecurityGroup
from plasmacloud.identity.projects import qualify
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.prismnet.rows import Ref, Rows

NUMBERED_PROTOCOLS: Final = {"vrrp": "ip.proto == 112", "esp": "ip.proto == 50"}
_MOVED: Final = "moved"
_MID_STREAM: Final = "tcp.flags == 0x010/0x012"  # ACK, and not SYN
_NO_SYN: Final = "tcp.flags == 0/0x002"
_FIRST_CLIENT_PORT: Final = 32768  # Linux's first ephemeral port; Windows starts higher
_EVERY_ADDRESS: Final = (str(ANYWHERE), str(ANYWHERE6))
_MAX_ACL_NAME: Final = 63
_IN, _OUT = "to-lport", "from-lport"
_FALLBACK, _GROUP, _ALWAYS = 900, 1000, 1100
"""The priorities of the ACLs that drop. At each level, those that allow have the next higher priority."""


class _Acl(NamedTuple):
    direction: str
    action: str
    packets: str
    level: int = _GROUP


def group_rows(state: NetworkState, project: str = DEFAULT_PROJECT) -> Rows:
    """Return the port group and ACL rows of one project's state."""
    rows: Rows = {}
    networks, moved_group = state.topology.network, _spelled(qualify(_MOVED, project))
    members = {name: it for name, it in state.members.items() if it.interface and networks[it.network].backend == "ovn"}
    moved = [name for name, member in members.items() if member.moved]
    rules = _RuleTranslator(state, moved_group, moved)

    def port_group(identifier: str, title: str, names: Iterable[str], acls: Iterable[_Acl]) -> None:
        references = []
        for direction, action, packets, level in acls:
            match = f"{'outport' if direction == _IN else 'inport'} == @{identifier} && {packets}"
            references.append(Ref("ACL", match))
            rows[references[-1]] = {
                "name": title[:_MAX_ACL_NAME],
                "direction": direction,
                "priority": level if action == "drop" else level + 1,
                "match": match,
                "action": action,
            }
        ports = [Ref("Logical_Switch_Port", members[each].interface) for each in names if each in members]
        rows[Ref("Port_Group", identifier)] = {"name": identifier, "ports": ports, "acls": references}

    for name, group in state.topology.group.items():
        port_group(_identifier(name), name, group.members, _group_acls(state, group, rules))
    if dual_stack := [name for name, member in members.items() if member.address6]:
        port_group(dual_stack_group(project), "IPv6", dual_stack, _dual_stack_acls(rules))
    if rows:
        port_group(moved_group, _MOVED, moved, ())
    if restricted := {name: servers for name in members if (servers := _forbidden_name_servers(state, name))}:
        for servers in set(restricted.values()):
            identifier = _spelled(qualify(f"vm-names-{'-'.join(servers).replace('.', '-')}", project))
            names = [name for name in restricted if restricted[name] == servers]
            port_group(identifier, "VM names", names, [_Acl(_OUT, "allow-related", _queries(servers))])
            # OVN answers between its two pipelines, so only the queries that it has passed on get this far.
            match = f"ip4.src == {rules.addresses(identifier, names, 'ip4')} && {_queries(servers)}"
            rows[Ref("ACL", match)] = {"direction": _IN, "priority": _ALWAYS, "match": match, "action": "drop"}
            rows[Ref("Port_Group", identifier)]["acls"].append(Ref("ACL", match))
    if moving := {name: it for name, it in members.items() if len(it.hosts) > 1 or it.interface in state.moving}:
        acls = (acl for member in moving.values() for acl in _handover_acls(state, member))
        port_group(_spelled(qualify("moving", project)), "handover", moving, acls)
    return rows


def dual_stack_group(project: str) -> str:
    """Return the name of the port group of a project's ports that have IPv6 addresses."""
    return _spelled(qualify("dual-stack", project))


def one_of(values: Iterable[object]) -> str:
    """Return the operand that matches any of the values, or "" if there is none."""
    texts = [*map(str, values)]
    return f"{{{', '.join(texts)}}}" if len(texts) > 1 else "".join(texts)


def _identifier(group: str) -> str:
    return "group_" + _spelled(group)


def _spelled(name: str) -> str:
    """Return a full name in the characters of OVN's identifiers, in a way that keeps different names apart."""
    return name.replace("-", "_").replace("@", ".")


def _group_acls(state: NetworkState, group: SecurityGroup, rules: "_RuleTranslator") -> Iterator[_Acl]:
    yield _Acl(_IN, "drop", "ip")
    yield _Acl(_OUT, "drop", "ip")
    gateways = ", ".join(sorted(str(network.gateway) for network in state.topology.network.values()))
    yield _Acl(_OUT, "allow-related", f"ip4.dst == {{{gateways} 255.255.255.255}} && udp.dst == {{53, 67}}")
    for ip in ("ip4", "ip6") if state.topology.subnets6 else ("ip4",):
        yield from rules.acls(group, ip)


def _forbidden_name_servers(state: NetworkState, member: str) -> tuple[str, ...]:
    """Return the name servers that DHCP gives to a member, but that its groups do not let it query."""
    topology = state.topology
    if not (groups := topology.groups_of(member)):
        return ()
    rules = (parse_rule(text, "to") for group in groups.values() for text in group.allow_out)
    allowed = [subnet for rule in rules if rule.covers("udp", 53) for subnet in state.peers(rule)]
    servers = [it for it in state.name_servers(state.members[member].network) if not _is_in(it, allowed)]
    # The router may be queried anyway. A query to a load balancer has another destination when it would be dropped.
    exempt = {str(it.gateway) for it in topology.network.values()} if servers else set()
    return tuple(
        it for it in servers if it not in exempt and all(it != lb.address for lb in topology.balancer.values())
    )


def _is_in(address: str, subnets: Iterable[IPv4Network]) -> bool:
    return any(IPv4Address(address) in subnet for subnet in subnets)


def _queries(servers: Iterable[str]) -> str:
    return f"ip4.dst == {one_of(servers)} && udp.dst == 53"


def _handover_acls(state: NetworkState, member: Member) -> Iterator[_Acl]:
    """Yield the ACLs that drop the packets of connections which have not reached a migration's target yet.

    Until the switchover, they apply only on the target, which gets a copy of every packet for the VM.
    """
    port = f'"{member.interface}"'
    unknown = "ct.new" + f" && !is_chassis_resident({port})" * (len(member.hosts) > 1)
    yield _Acl(_OUT, "drop", f"inport == {port} && {unknown} && {_NO_SYN}", _ALWAYS)
    yield _Acl(_IN, "drop", f"outport == {port} && {unknown} && {_NO_SYN}", _ALWAYS)
    if ports := {it.member_port or it.port for it in state.topology.balancer.values() if it.protocol == "udp"}:
        yield _Acl(_IN, "drop", f"outport == {port} && {unknown} && udp.src == {one_of(sorted(ports))}", _ALWAYS)


def _dual_stack_acls(rules: "_RuleTranslator") -> Iterator[_Acl]:
    """Yield the ACLs of all IPv6 ports. OVN itself always allows neighbour discovery; see `router_guard`."""
    yield _Acl(_IN, "drop", "ip6", _FALLBACK)
    yield from (acl._replace(level=_FALLBACK) for acl in rules.acls(SecurityGroup(allow=("any",)), "ip6"))
    yield _Acl(_IN, "allow-stateless", "icmp6.type == 2", _ALWAYS)  # packet too big
    yield _Acl(_OUT, "allow-related", "ip6.dst == ff02::1:2 && udp.dst == 547", _ALWAYS)  # DHCPv6 requests
    yield _Acl(_OUT, "drop", "ip6 && udp.dst == 546", _ALWAYS)  # DHCPv6 replies
    yield _Acl(_OUT, "drop", "icmp6.type == 137", _ALWAYS)  # redirects
    # Guests choose their link-local addresses freely, and OVN's routers would forward packets from them.
    yield _Acl(_OUT, "drop", f"ip6.src == {LINK_LOCAL} && ip6.dst == {one_of(UNICAST)}", _ALWAYS)


class _RuleTranslator:
    """Translates rules for one IP version at a time. ``ip`` is "ip4" or "ip6"."""

    def __init__(self, state: NetworkState, moved_group: str, moved: list[str]) -> None:
        self._state = state
        self._moved = {ip: self.addresses(moved_group, moved, ip) for ip in ("ip4", "ip6")}

    def acls(self, group: SecurityGroup, ip: str) -> Iterator[_Acl]:
        for rule, peers in self._applicable(group.allow, "from", ip):
            yield _Acl(_IN, "allow-related", _match(rule, ip, peers, peer="src", service="dst"))
            if rule.protocol in ("tcp", "any"):
                back = _match(rule, ip, peers, peer="dst", service="src")
                yield _Acl(_OUT, "allow-related", f"{back} && {ip}.src == {self._moved[ip]} && {_MID_STREAM}")
        for rule, peers in self._applicable(group.allow_out, "to", ip):
            yield _Acl(_OUT, "allow-related", _match(rule, ip, peers, peer="dst", service="dst"))
            if rule.protocol in ("tcp", "any"):
                back = f"{_match(rule, ip, peers, peer='src', service='src')} && tcp.dst >= {_FIRST_CLIENT_PORT}"
                yield _Acl(_IN, "allow-related", f"{back} && {ip}.dst == {self._moved[ip]} && {_MID_STREAM}")

    def _applicable(self, texts: Iterable[str], direction: Direction, ip: str) -> Iterator[tuple[Rule, str]]:
        """Yield the rules that have peers of this IP version, each with the operand that matches these peers."""
        state = self._state
        for rule in (parse_rule(text, direction) for text in texts):
            if rule.icmp_type and ip == "ip6":
                continue
            if isinstance(rule.peer, str) and rule.peer not in state.topology.network:
                members = state.topology.group.get(rule.peer, SecurityGroup()).members
                yield rule, self.addresses(_identifier(rule.peer), members, ip)
            elif peers := one_of(state.peers(rule) if ip == "ip4" else state.peers6(rule, direction)):
                yield rule, peers

    def addresses(self, port_group: str, members: Iterable[str], ip: str) -> str:
        """Return the operand for a port group's addresses. OVN's own address set lacks the shared ones."""
        return one_of([f"${port_group}_{ip}", *(self._state.shared_addresses(members) if ip == "ip4" else ())])


def _match(rule: Rule, ip: str, peers: str, *, peer: str, service: str) -> str:
    """Build a rule's match. ``peer`` and ``service`` say whether each is the packet's "src" or "dst"."""
    parts = [ip]
    if peers not in _EVERY_ADDRESS:
        parts.append(f"{ip}.{peer} == {peers}")
    if len(rule.ports) == 1:
        parts.append(f"{rule.protocol}.{service} == {rule.ports[0]}")
    elif rule.ports != ALL_PORTS:
        parts.append(f"{rule.ports[0]} <= {rule.protocol}.{service} <= {rule.ports[-1]}")
    elif rule.icmp_type:
        parts += (f"icmp4.{field} == {value}" for field, value in zip(("type", "code"), rule.icmp_type, strict=False))
    elif rule.protocol != "any":
        parts.append(NUMBERED_PROTOCOLS.get(rule.protocol, rule.protocol))
    return " && ".join(parts)
