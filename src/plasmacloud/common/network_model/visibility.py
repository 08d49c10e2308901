"""Reduces the network records to what a user may see."""

from collections.abc import Callable

import msgspec

from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.records import HostStatus, PathReport
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.projects import project_of
from plasmacloud.identity.records import EVERYWHERE


def only(topology: Topology, keep: Callable[[str], bool]) -> Topology:
    """Return the resources whose full names ``keep`` accepts."""
    return topology.only(keep)


def visible_network_record(key: str, value: bytes, actor: Actor, project: str | None = None) -> bytes | None:
    """Return a record without the resources that the actor may not see, or that are not in ``project``."""

    def sees(name: str) -> bool:
        return (not project or project in (EVERYWHERE, project_of(name))) and actor.may("network.read", name)

    try:
        if key.startswith(records.TRIAL) and not sees(key.removeprefix(records.TRIAL)):
            return None
        if key.startswith((records.TOPOLOGY, records.TRIAL)):
            return msgspec.json.encode(only(msgspec.json.decode(value, type=Topology), sees))
        if key.startswith(records.STATUS):
            status = msgspec.json.decode(value, type=HostStatus)
            gateways = {router: host for router, host in status.gateways.items() if sees(router)}
            checks = status.failed_checks and {name: it for name, it in status.failed_checks.items() if sees(name)}
            return msgspec.json.encode(msgspec.structs.replace(status, gateways=gateways, failed_checks=checks))
        if key.startswith(records.PATHS) and not actor.may_in("network.read", EVERYWHERE):
            report = msgspec.json.decode(value, type=PathReport)  # A next hop may belong to another project's router.
            return msgspec.json.encode(msgspec.structs.replace(report, responders=dict.fromkeys(report.responders, "")))
    except (msgspec.MsgspecError, UnicodeError):
        return value if actor.may_in("network.read", EVERYWHERE) else None
    return value


def visible_state(state: NetworkState, actor: Actor, project: str | None = None) -> NetworkState:
    """Return the state with only the network resources and VMs that the actor may see."""
    if actor.unrestricted and not project:
        return state
    view = {}
    for key, kv in state.view.items():
        if key.startswith((records.VMS, records.OWNERS)):
            name = key.rpartition("/")[2]
            in_project = not project or project in (EVERYWHERE, project_of(name))
            if in_project and (actor.may("vm.read", name) or actor.may("network.read", name)):
                view[key] = kv
        elif (value := visible_network_record(key, kv.value, actor, project)) is not None:
            view[key] = msgspec.structs.replace(kv, value=value)
    return NetworkState(view)
