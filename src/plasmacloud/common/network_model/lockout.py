"""Detect changes that take SSH access away from any source that has it now. No I/O.

Every source counts, because the operator's own address is unknown.
"""

from bisect import bisect_right
from ipaddress import IPv4Network, collapse_addresses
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
    return found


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
