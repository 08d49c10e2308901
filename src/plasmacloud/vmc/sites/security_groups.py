"""Gives the security groups of standbys the rules that they have at the primary site.

A group follows the other site only while it has the rules that were last received, and while it protects no VM or port
of this site. An operator's own rules therefore stay, and the two sites never overwrite each other in turn.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Client
from plasmacloud.common.network_model.changes import change as change_topology
from plasmacloud.common.network_model.records import TOPOLOGY
from plasmacloud.common.network_model.rules import Direction, parse_rule
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import SecurityGroup, Topology
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.model.vm_definitions import VmDefinition
from plasmacloud.vmc.sites.records import RECEIVED_RULES, decode

Rules = tuple[tuple[str, ...], tuple[str, ...]]
_DIRECTIONS: Final[tuple[Direction, Direction]] = ("from", "to")


def rules_of(group: SecurityGroup) -> Rules:
    """Return the inbound and the outbound rules, in an order that can be compared."""
    return tuple(sorted(group.allow)), tuple(sorted(group.allow_out))


async def follow_rules(client: Client, definition: bytes) -> None:
    """Apply the rules in the encoded `VmDefinition` of a round that has just ended. Raises `PlasmaError`."""
    for name, source in msgspec.json.decode(definition, type=VmDefinition).groups.items() if definition else ():
        topology = (await read_state(client, TOPOLOGY)).confirmed
        if (group := topology.group.get(name)) is not None:
            await _follow(client, topology, name, group, _possible_rules(source, topology))


async def _follow(client: Client, topology: Topology, name: str, group: SecurityGroup, wanted: Rules) -> None:
    def with_rules(now: Topology) -> Topology:
        changed = replace(group, allow=wanted[0], allow_out=wanted[1])
        return now.with_one("group", name, changed) if now.group.get(name) == group else now

    stored = (await client.get(RECEIVED_RULES + name)).first
    received = stored.value if stored else b""
    if rules_of(group) != wanted:
        if received != msgspec.json.encode(rules_of(group)) or await _has_local_member(client, topology, group):
            return
        await change_topology(client, with_rules, trial_s=0)
        if rules_of((await read_state(client, TOPOLOGY)).confirmed.group.get(name, group)) != wanted:
            return
    if received != msgspec.json.encode(wanted):
        await client.put(RECEIVED_RULES + name, msgspec.json.encode(wanted))


def _possible_rules(source: SecurityGroup, here: Topology) -> Rules:
    """Leave out the rules that name a group or network which this site lacks. That only allows less."""

    def is_possible(rule: str, direction: Direction) -> bool:
        peer = parse_rule(rule, direction).peer
        return not isinstance(peer, str) or peer in here.group or peer in here.network

    allow, allow_out = (
        tuple(rule for rule in rules if is_possible(rule, direction))
        for rules, direction in zip(rules_of(source), _DIRECTIONS, strict=True)
    )
    return allow, allow_out


async def _has_local_member(client: Client, topology: Topology, group: SecurityGroup) -> bool:
    for member in group.members:
        spec = decode((await client.get(VMS + member)).first, VmSpec)
        if member in topology.port or (spec is not None and (spec.site is None or spec.site.is_writable)):
            return True
    return False
