"""Network operations that the command line needs beyond the routes for single resources."""

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.records import CENTRAL
from plasmacloud.common.network_model.state import read_state
from plasmacloud.common.network_model.topology import KINDS, Topology
from plasmacloud.common.network_model.trace import Step, host_problems, make_packet, trace
from plasmacloud.common.network_model.visibility import visible_state
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

EDIT_CONFLICT: Final = "edit-conflict"
"""The problem type of an edit whose resources have changed since they were read."""


class EditConflict(NetworkError):
    """A resource is not as an edit expects it."""


class TopologyEdit(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to some resources, by full name.

    A resource that is only in ``before`` is deleted, and one that is only in ``after`` is created.
    """

    before: Topology
    after: Topology


class PacketTrace(msgspec.Struct, frozen=True, kw_only=True):
    """The path of a packet. ``flows`` holds OVN's logical flows, for callers who may see all projects."""

    passes: bool
    steps: list[Step]
    remarks: list[str]
    flows: str


def edit_between(before: Topology, after: Topology) -> TopologyEdit:
    """Return the edit that mentions only the resources that differ."""

    def differing(one: Topology, other: Topology) -> Topology:
        return Topology(
            **{
                kind: {name: it for name, it in one.of(kind).items() if other.of(kind).get(name) != it}
                for kind in KINDS
            }
        )

    return TopologyEdit(differing(before, after), differing(after, before))


def apply_edit(now: Topology, edit: TopologyEdit) -> Topology:
    """Return the topology after an edit. Raises `EditConflict` unless its resources are as ``before`` has them."""
    for kind in KINDS:
        for name in edit.before.of(kind) | edit.after.of(kind):
            if now.of(kind).get(name) != edit.before.of(kind).get(name):
                raise EditConflict(f"the {kind} {name} was changed by another request", hint="try again")
            if name not in edit.after.of(kind):
                now = now.without(kind, name)
    return now.with_all(edit.after)


async def trace_packet(
    client: "Client",
    source: str,
    destination: str,
    service: str,
    project: str,
    tls: "TlsFiles | None",
    actor: Actor = UNRESTRICTED,
) -> PacketTrace:
    """Trace a packet through the topology, and check the result against OVN. Raises `NetworkError`."""
    from plasmacloud.prismnet.credentials import read_credentials
    from plasmacloud.prismnet.jsonrpc import OvnError
    from plasmacloud.prismnet.ovn_trace import trace_flows

    state = visible_state(await read_state(client), actor)
    packet = make_packet(state, source, destination, service, project or DEFAULT_PROJECT)
    steps, remarks = trace(state, packet), host_problems(state, packet)
    try:
        credentials = await read_credentials(client)
        with tempfile.TemporaryDirectory() as private:
            flows = await trace_flows(
                state, packet, tls if credentials is None else credentials.write_to(Path(private))
            )
    except OvnError as error:
        flows, remarks = None, [*remarks, f"could not check against OVN: {error}"]
    arrives = steps[-1].passes if flows is None else flows.delivered
    if flows is not None:
        opinion = "agree" if arrives == steps[-1].passes else "disagree: see `plasma network status`"
        remarks.append(f"OVN's flows {opinion}")
    text = flows.text if flows is not None and actor.may_in("network.read", EVERYWHERE) else ""
    return PacketTrace(passes=arrives, steps=steps, remarks=remarks, flows=text)


async def rebuild_databases(client: "Client") -> None:
    """Make the hosts rebuild OVN's databases from the store."""
    await client.delete(CENTRAL)
