"""Translates between EC2's IP permissions and the rules of security groups, such as ``tcp/443 from 10.0.0.0/8``."""

import re
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from plasmacloud.common.network_model.rules import Direction
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid
from plasmacloud.vmc.ec2.listing import Listing, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Parameters
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.ec2.tags import Tagged, TagSpecification, tag_set
from plasmacloud.vmc.ec2.view import GroupRule, find

Description = Annotated[str, Meta(max_length=255)]

_PROTOCOLS: Final = {
    "-1": "any",
    "all": "any",
    "1": "icmp",
    "6": "tcp",
    "17": "udp",
    "50": "esp",
    "112": "vrrp",
    "icmp": "icmp",
    "tcp": "tcp",
    "udp": "udp",
}
_NUMBERS: Final = {"any": "-1", "esp": "50", "vrrp": "112"}
_FIELDS: Final[dict[Direction, str]] = {"from": "allow", "to": "allow_out"}
_MAX_PORT: Final = 65535
_MAX_ICMP: Final = 255
_MAX_RULES: Final = 60
_FILTERS: Final = filter_paths("group-id security-group-rule-id")


class GroupReference(Parameters, frozen=True, kw_only=True):
    """A security group, by ID or by name."""

    group_id: str = ""
    group_name: str = ""


class PeerGroup(GroupReference, frozen=True, kw_only=True):
    """A group whose members a rule applies to. ``user_id`` is its project."""

    description: Description = ""
    user_id: str = ""


class IpRange(Parameters, frozen=True, kw_only=True):
    """The IPv4 addresses that a rule applies to."""

    cidr_ip: str
    description: Description = ""


class Ipv6Range(Parameters, frozen=True, kw_only=True):
    """The IPv6 addresses that a rule applies to."""

    cidr_ipv6: str
    description: Description = ""


class Permission(Parameters, frozen=True, kw_only=True):
    """One rule for each of its ranges and groups."""

    ip_protocol: str
    from_port: int | None = None
    to_port: int | None = None
    ip_ranges: tuple[IpRange, ...] = ()
    ipv6_ranges: tuple[Ipv6Range, ...] = ()
    groups: tuple[PeerGroup, ...] = ()


class Rules(GroupReference, frozen=True, kw_only=True):
    """The parameters of the actions that update the descriptions of rules."""

    ip_permissions: tuple[Permission, ...] = ()


class Revoke(Parameters, frozen=True, kw_only=True):
    """The parameters of the actions that revoke rules."""

    group_id: str
    ip_permissions: tuple[Permission, ...] = ()
    security_group_rule_id: tuple[str, ...] = ()


class ShortForm(GroupReference, frozen=True, kw_only=True):
    """The ingress actions also accept the group's name, and one rule without ``IpPermissions``."""

    ip_permissions: tuple[Permission, ...] = ()
    ip_protocol: str = ""
    from_port: int | None = None
    to_port: int | None = None
    cidr_ip: str = ""
    source_security_group_name: str = ""

    def permissions(self) -> tuple[Permission, ...]:
        """Return the rules in their long form. Raises `Ec2Error`."""
        peer = self.source_security_group_name
        short = Permission(
            ip_protocol=self.ip_protocol,
            from_port=self.from_port,
            to_port=self.to_port,
            ip_ranges=(IpRange(cidr_ip=self.cidr_ip),) if self.cidr_ip else (),
            groups=(PeerGroup(group_name=peer),) if peer else (),
        )
        if short == Permission(ip_protocol=""):
            return self.ip_permissions
        if self.ip_permissions or (peer and self.cidr_ip):
            problem = "give only one of IpPermissions, CidrIp and SourceSecurityGroupName"
            raise Ec2Error("InvalidParameterCombination", problem)
        if peer and not self.ip_protocol:  # This grants the group all ICMP, TCP and UDP.
            if (self.from_port, self.to_port) != (None, None):
                raise Ec2Error("MissingParameter", "FromPort and ToPort need the parameter IpProtocol")
            ranges = {"icmp": (-1, -1), "tcp": (0, _MAX_PORT), "udp": (0, _MAX_PORT)}.items()
            return tuple(replace(short, ip_protocol=it, from_port=low, to_port=high) for it, (low, high) in ranges)
        return (short,)


class RevokeIngress(ShortForm, frozen=True, kw_only=True):
    """The parameters of RevokeSecurityGroupIngress."""

    security_group_rule_id: tuple[str, ...] = ()


class Authorize(Tagged, frozen=True, kw_only=True):
    """The parameters of the actions that add rules."""

    group_id: str
    ip_permissions: list[Permission]


class AuthorizeIngress(ShortForm, frozen=True, kw_only=True):
    """The parameters of AuthorizeSecurityGroupIngress."""

    tag_specification: tuple[TagSpecification, ...] = ()


class DescribeSecurityGroupRules(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeSecurityGroupRules."""

    security_group_rule_id: tuple[str, ...] = ()


class RuleContent(Parameters, frozen=True, kw_only=True):
    """The new content of a rule, with exactly one peer."""

    ip_protocol: str
    from_port: int | None = None
    to_port: int | None = None
    cidr_ipv4: str = ""
    cidr_ipv6: str = ""
    referenced_group_id: str = ""
    description: Description = ""

    def as_permission(self) -> Permission:
        if sum(map(bool, (self.cidr_ipv4, self.cidr_ipv6, self.referenced_group_id))) != 1:
            raise invalid("a rule needs exactly one of CidrIpv4, CidrIpv6 and ReferencedGroupId")
        return Permission(
            ip_protocol=self.ip_protocol,
            from_port=self.from_port,
            to_port=self.to_port,
            ip_ranges=(IpRange(cidr_ip=self.cidr_ipv4),) if self.cidr_ipv4 else (),
            ipv6_ranges=(Ipv6Range(cidr_ipv6=self.cidr_ipv6),) if self.cidr_ipv6 else (),
            groups=(PeerGroup(group_id=self.referenced_group_id),) if self.referenced_group_id else (),
        )


class RuleUpdate(Parameters, frozen=True, kw_only=True):
    """The change of one rule."""

    security_group_rule_id: str
    security_group_rule: RuleContent


class ModifySecurityGroupRules(Parameters, frozen=True, kw_only=True):
    """The parameters of ModifySecurityGroupRules."""

    group_id: str
    security_group_rule: list[RuleUpdate]


def find_group(call: Call, reference: GroupReference | Authorize | Revoke) -> str:
    """Return the full name of a security group. Raises `Ec2Error`."""
    if reference.group_id:
        return find("security-group", call.view.groups, reference.group_id)
    if not (group_name := getattr(reference, "group_name", "")):
        raise Ec2Error("MissingParameter", "the parameter GroupId or GroupName is required")
    by_name = {call.view.group_name(name): name for name in call.view.groups.values()}
    return find("security-group", by_name, group_name)


def traffic_of(permission: Permission) -> str:
    """Return the part of a rule before its peer. Raises `Ec2Error` if no rule means the same."""
    protocol, ports = _PROTOCOLS.get(permission.ip_protocol.lower()), (permission.from_port, permission.to_port)
    if protocol is None:
        raise invalid(f"IpProtocol {permission.ip_protocol!r} is not supported; use tcp, udp, icmp, 50, 112 or -1")
    if protocol == "icmp" and not {*ports} <= {-1, None}:
        selected = ports[:1] if ports[1] in (-1, None) else ports
        if not all(number is not None and 0 <= number <= _MAX_ICMP for number in selected):
            raise invalid(f"FromPort must be an ICMP type and ToPort a code or -1, each at most {_MAX_ICMP}")
        if permission.ipv6_ranges:
            raise invalid("an ICMP type can be selected only for IPv4")
        return "/".join(map(str, ("icmp", *selected)))
    if protocol not in ("tcp", "udp") or ports == (0, _MAX_PORT):
        return protocol
    first, last = ports
    if first is None or last is None or not 1 <= first <= last <= _MAX_PORT:
        raise invalid(f"FromPort and ToPort must be a range within 1 to {_MAX_PORT}, or 0 and {_MAX_PORT}")
    return f"{protocol}/{first}" if first == last else f"{protocol}/{first}-{last}"


def _rules(call: Call, group: str, direction: Direction, permissions: Sequence[Permission]) -> dict[GroupRule, str]:
    """Return the rules in a request, with their descriptions."""
    found = {
        GroupRule(group, direction, f"{traffic_of(permission)} {direction} {peer}"): description
        for permission in permissions
        for peer, description in _peers(call, permission)
    }
    if len(found) > _MAX_RULES:
        raise Ec2Error("RulesPerSecurityGroupLimitExceeded", f"a request can have at most {_MAX_RULES} rules")
    return found


def _peers(call: Call, permission: Permission) -> Iterator[tuple[str, str]]:
    if not (permission.ip_ranges or permission.ipv6_ranges or permission.groups):
        raise Ec2Error("MissingParameter", "each of IpPermissions needs IpRanges or Groups")
    for each in permission.ip_ranges:
        try:
            yield str(IPv4Network(each.cidr_ip, strict=False)), each.description
        except ValueError:
            raise invalid(f"CidrIp {each.cidr_ip!r} is not an IPv4 subnet") from None
    for ipv6 in permission.ipv6_ranges:
        try:
            yield str(IPv6Network(ipv6.cidr_ipv6.partition("%")[0], strict=False)), ipv6.description
        except ValueError:
            raise invalid(f"CidrIpv6 {ipv6.cidr_ipv6!r} is not an IPv6 subnet") from None
    for peer in permission.groups:
        if peer.user_id not in ("", call.project):
            raise invalid("UserId: a rule can refer only to a group of the same project")
        yield find_group(call, peer), peer.description


def _traffic_document(rule: GroupRule) -> Document:
    protocol, ports, _ = rule.parsed
    if protocol in _NUMBERS:
        return {"ipProtocol": _NUMBERS[protocol]}
    if protocol.startswith("icmp"):
        kind, code, *_ = (*rule.parsed.icmp_type, -1, -1)
        return {"ipProtocol": "icmp", "fromPort": kind, "toPort": code}
    first = ports[0] if re.match(r"\w+/", rule.text) else 0
    return {"ipProtocol": protocol, "fromPort": first, "toPort": ports[-1]}


def _peer_of(call: Call, rule: GroupRule) -> tuple[str | None, Document | None]:
    """Return a rule's peer as a subnet or as a group. A network that is named in a rule counts as its subnet."""
    peer, networks = rule.parsed.peer, call.view.network.topology.network
    if rule.is_ipv6:
        return str(peer), None
    if isinstance(peer, str) and peer not in networks:
        return None, {"groupId": call.view.id_of("group", peer), "userId": call.project}
    return networks[peer].subnet if isinstance(peer, str) else str(peer), None


def permissions_of(call: Call, group: str, direction: Direction) -> list[Document]:
    """Describe a group's rules for one direction. Those for the same traffic share a permission."""
    found: dict[str, Document] = {}
    for rule in call.view.rules_of(group):
        if rule.direction == direction:
            traffic, (cidr, peer) = _traffic_document(rule), _peer_of(call, rule)
            lists: Document = {"ipRanges": [], "groups": [], "ipv6Ranges": [], "prefixListIds": []}
            permission = found.setdefault(str(traffic), traffic | lists)
            described = {"description": call.view.record(call.view.rule_id(rule)).description or None}
            ranges, field = ("ipv6Ranges", "cidrIpv6") if rule.is_ipv6 else ("ipRanges", "cidrIp")
            permission["groups" if peer else ranges].append((peer or {field: cidr}) | described)
    return list(found.values())


def _rule(call: Call, rule: GroupRule, record: Record) -> Document:
    cidr, peer = _peer_of(call, rule)
    return {
        "securityGroupRuleId": call.view.rule_id(rule),
        "groupId": call.view.id_of("group", rule.group),
        "groupOwnerId": call.project,
        "isEgress": rule.direction == "to",
        **({"fromPort": -1, "toPort": -1} | _traffic_document(rule)),
        "cidrIpv6" if rule.is_ipv6 else "cidrIpv4": cidr,
        "referencedGroupInfo": peer and peer | {"userId": None},
        "description": record.description or None,
        "tagSet": tag_set(record.tags),
    }


async def describe_security_group_rules(call: Call, asked: DescribeSecurityGroupRules) -> Document:
    documents = {name: _rule(call, rule, call.view.record(name)) for name, rule in call.view.rules.items()}
    page, token = select(asked, "security-group-rule", documents, asked.security_group_rule_id, _FILTERS)
    return {"securityGroupRuleSet": page, "nextToken": token}


def _stored(topology: Topology, group: str, direction: Direction) -> list[GroupRule]:
    return [GroupRule(group, direction, text) for text in getattr(topology.find("group", group), _FIELDS[direction])]


def _with_rules(
    topology: Topology, group: str, direction: Direction, rules: Sequence[GroupRule], enforced: Iterable[GroupRule] = ()
) -> Topology:
    """Set a group's rules. The topology gets an IPv6 rule only if it has it already, or if it is to be ``enforced``."""
    stored = {*_stored(topology, group, direction), *enforced}
    texts = {_FIELDS[direction]: tuple(rule.text for rule in rules if not rule.is_ipv6 or rule in stored)}
    return topology.with_one("group", group, replace(topology.group[group], **texts))


def _record_of(call: Call, rule_id: str, rule: GroupRule, record: Record, is_enforced: bool) -> Record:
    """Return ``record`` with what the topology cannot hold of a rule."""
    content_id = call.view.content_id(rule)
    record = replace(record, content_id="" if content_id == rule_id else content_id)
    return replace(record, name=rule.group, ipv6_rule=rule.text) if rule.is_ipv6 and not is_enforced else record


async def authorize(direction: Direction, call: Call, asked: Authorize) -> Document:
    group, tags = find_group(call, asked), asked.tags_for("security-group-rule")
    has_ipv6 = bool(call.view.network.topology.of_project(call.project).subnets6)
    rules = {
        rule: _record_of(call, call.view.rule_id(rule), rule, Record(tags=tags, description=description), has_ipv6)
        for rule, description in _rules(call, group, direction, asked.ip_permissions).items()
    }
    call.authorize(group)

    def added(topology: Topology) -> Topology:
        before = [*_stored(topology, group, direction), *call.view.ipv6_rules.get(group, ())]
        existing = set(map(call.view.rule_id, before))
        for rule in rules:
            if call.view.rule_id(rule) in existing:
                raise Ec2Error("InvalidPermission.Duplicate", f"the rule {rule.text!r} already exists")
        return _with_rules(topology, group, direction, [*before, *rules], rules if has_ipv6 else ())

    await call.edit_network(
        added, call.storing({call.view.rule_id(rule): it if it != Record() else None for rule, it in rules.items()})
    )
    return {"return": True, "securityGroupRuleSet": [_rule(call, rule, record) for rule, record in rules.items()]}


def _existing(
    call: Call, direction: Direction, asked: Rules | Revoke, rule_ids: Sequence[str] = ()
) -> tuple[str, dict[str, str]]:
    """Authorise a request about existing rules. Return the group, and the requested descriptions by rule ID."""
    group = find_group(call, asked)
    wanted = _rules(call, group, direction, asked.ip_permissions)
    call.authorize(group)
    stored = [rule for rule in call.view.rules_of(group) if rule.direction == direction]
    ids, by_id = {}, {call.view.rule_id(rule): rule for rule in stored}
    for name in rule_ids[:_MAX_RULES]:
        ids[call.view.rule_id(find("security-group-rule", by_id, name))] = ""
    for rule, description in wanted.items():
        same = [it for it in stored if it.parsed[:2] == rule.parsed[:2] and _peer_of(call, it) == _peer_of(call, rule)]
        if not same:
            raise Ec2Error("InvalidPermission.NotFound", f"the rule {rule.text!r} does not exist")
        ids |= {call.view.rule_id(it): description for it in same}
    if not ids or len(rule_ids) > _MAX_RULES:
        raise invalid(f"give 1 to {_MAX_RULES} rules, as IpPermissions or SecurityGroupRuleId")
    return group, ids


async def revoke(direction: Direction, call: Call, asked: Revoke) -> Document:
    group, ids = _existing(call, direction, asked, asked.security_group_rule_id)

    def removed(topology: Topology) -> Topology:
        left = [rule for rule in _stored(topology, group, direction) if call.view.rule_id(rule) not in ids]
        return _with_rules(topology, group, direction, left)

    await call.edit_network(removed, call.storing(dict.fromkeys(ids)))
    return {"return": True}


async def authorize_ingress(call: Call, asked: AuthorizeIngress) -> Document:
    group_id, permissions = call.view.id_of("group", find_group(call, asked)), [*asked.permissions()]
    if not permissions:
        raise Ec2Error("MissingParameter", "the parameter IpPermissions is required")
    whole = Authorize(group_id=group_id, ip_permissions=permissions, tag_specification=asked.tag_specification)
    return await authorize("from", call, whole)


async def revoke_ingress(call: Call, asked: RevokeIngress) -> Document:
    group_id, rule_ids = call.view.id_of("group", find_group(call, asked)), asked.security_group_rule_id
    whole = Revoke(group_id=group_id, ip_permissions=asked.permissions(), security_group_rule_id=rule_ids)
    return await revoke("from", call, whole)


async def update_descriptions(direction: Direction, call: Call, asked: Rules) -> Document:
    _, descriptions = _existing(call, direction, asked)
    for name, text in descriptions.items():
        await call.update(name, lambda record, text=text: replace(record, description=text))  # type: ignore[misc]
    return {"return": True}


async def modify_rules(call: Call, asked: ModifySecurityGroupRules) -> Document:
    """Replace the content of some rules in one change. They keep their IDs and tags."""
    view, group = call.view, find("security-group", call.view.groups, asked.group_id)
    call.authorize(group)
    if len(asked.security_group_rule) > _MAX_RULES:
        raise Ec2Error("RulesPerSecurityGroupLimitExceeded", f"a request can have at most {_MAX_RULES} rules")
    existing = {view.rule_id(rule): rule for rule in view.rules_of(group)}
    edits: dict[str, GroupRule] = {}
    records: dict[str, Record | None] = {}
    for update in asked.security_group_rule:
        name, content = update.security_group_rule_id, update.security_group_rule
        before = find("security-group-rule", existing, name)
        (edits[name],) = (after,) = _rules(call, group, before.direction, [content.as_permission()])
        if after.is_ipv6 != before.is_ipv6:
            raise invalid(f"the rule {name} cannot change between IPv4 and IPv6")
        records.setdefault(view.rule_id(after), None)  # A rule that was deleted outside this API may have left one.
        record = replace(view.record(name), description=content.description)
        records[name] = _record_of(call, name, after, record, not record.ipv6_rule)
    await call.edit_network(lambda topology: _edited(call, topology, group, edits), call.replacing(records))
    return {"return": True}


def _edited(call: Call, topology: Topology, group: str, edits: dict[str, GroupRule]) -> Topology:
    view = call.view
    before = [*_stored(topology, group, "from"), *_stored(topology, group, "to"), *view.ipv6_rules.get(group, ())]
    current = {view.rule_id(rule): rule for rule in before}
    contents = [view.content_id(rule) for rule in (current | edits).values()]
    for name, edit in edits.items():
        find("security-group-rule", current, name)
        if edit.is_ipv6 and edit != current[name] and current[name] in _stored(topology, group, edit.direction):
            raise invalid(f"the IPv6 rule {name} is in effect, so change it with `plasma network group set`")
        if contents.count(view.content_id(edit)) > 1:
            raise Ec2Error("InvalidPermission.Duplicate", f"the rule {edit.text!r} already exists")
    for direction in _FIELDS:
        rules = [edits.get(view.rule_id(rule), rule) for rule in before if rule.direction == direction]
        topology = _with_rules(topology, group, direction, rules)
    return topology
