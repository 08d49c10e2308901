"""Detect changes that take SSH access away from any source that has it now. No I/O.

Every source counts, because the operator's own address is unknown.
"""

from bisect import bisect_right
from ipaddress import IPv4Network, IPv6Network, collapse_addresses
from typing import Final

from plasmacloud.common.network_model.rules import ANYWHERE, parse_rule
from plasmacloud.common.network_model.state import NetworkState

SSH: Final = 22


def lockouts(before: NetworkState, after: NetworkState) -> list[str]:
    """Return a message for each member that would lose SSH access."""
    found = []
    old, new = ({each.to: each.address for each in state.topology.floating.values()} for state in (before, after))
    for name in sorted(before.members.keys() & after.members.keys()):
        had, has = _sources(before, name), _sources(after, name)
        if not all(_covers(has, source) for source in had):
            left = f"only from {', '.join(map(str, has[:4]))}{' …' * (len(has) > 4)}" if has else "from no address"
            found.append(f"{name} would accept SSH {left}")
        elif had and name in old and old[name] != new.get(name):
            found.append(f"{name} would no longer accept SSH at {old[name]}")
        elif lost := _lost_ipv6_sources(before, after, name):
            found.append(f"{name} would no longer accept SSH at {before.members[name].address6} from {lost[0]}")
    return found


def _lost_ipv6_sources(before: NetworkState, after: NetworkState, member: str) -> list[IPv6Network]:
    """Return the IPv6 subnets that lose access. Only rules that name them count, as all others also cover IPv4."""
    if not before.members[member].address6:
        return []
    old, new = _ipv6_path(before, member), _ipv6_path(after, member)
    same_path = all(was in ("", now) for was, now in zip(old, new, strict=True))
    kept = _ipv6_sources(after, member) if same_path else []
    return [source for source in _ipv6_sources(before, member) if not any(map(source.subnet_of, kept))]


def _ipv6_path(state: NetworkState, name: str) -> tuple[str, str, str]:
    member = state.members[name]
    router = state.topology.router.get(state.topology.router_of(member.network))
    return ("", "", "") if router is None else (member.address6, router.address6, router.via6)


def _ipv6_sources(state: NetworkState, member: str) -> list[IPv6Network]:
    rules = (parse_rule(rule, "from") for group in state.topology.groups_of(member).values() for rule in group.allow)
    return [*collapse_addresses(it.peer for it in rules if it.covers("tcp", SSH) and isinstance(it.peer, IPv6Network))]


def _covers(subnets: list[IPv4Network], source: IPv4Network) -> bool:
    """Return whether one of the sorted, disjoint subnets contains ``source``."""
    position = bisect_right(subnets, source.network_address, key=lambda subnet: subnet.network_address)
    return position > 0 and source.subnet_of(subnets[position - 1])


def _sources(state: NetworkState, member: str) -> list[IPv4Network]:
    groups = state.topology.groups_of(member).values()
    if not groups:
        return [ANYWHERE]
    rules = [parse_rule(rule, "from") for group in groups for rule in group.allow]
    return [*collapse_addresses(peer for rule in rules if rule.covers("tcp", SSH) for peer in state.peers(rule))]
