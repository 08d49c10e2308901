"""Refuses to delete a project that owns objects, and removes its settings with it."""

from collections.abc import Iterator
from typing import Final

import msgspec

from plasmacloud.base.store_keys import BUCKETS, EC2, IMAGES, TENANTS
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, KeyValue, Txn, delete, mod_revision
from plasmacloud.client.mirror import read_prefixes
from plasmacloud.common.network_model import records as networks
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import KINDS
from plasmacloud.iam.plans import IamError
from plasmacloud.identity.project_limits import ALLOCATIONS, LIMITS, withdraw_networks
from plasmacloud.identity.projects import project_of, short_name
from plasmacloud.identity.records import DEFAULT_PROJECT

_NAMED: Final = 5


class _Stored(msgspec.Struct):
    """The fields of an image's catalog entry and of a bucket that decide whether a project owns it."""

    version: str = ""
    project: str = DEFAULT_PROJECT


async def release_project(client: Client, project: str) -> Txn:
    """Return the transaction that must accompany the deletion of a project. Raises `IamError` unless it is empty.

    It fails if the project has been given a VM, an image or a network resource since it was found empty.
    """
    marker = ALLOCATIONS + project
    prefixes = (networks.VMS, networks.TOPOLOGY, networks.TRIAL, IMAGES, BUCKETS, TENANTS, LIMITS, marker)
    view = await read_prefixes(client, *prefixes)
    try:
        owned = list(dict.fromkeys(_owned(view, project)))
    except NetworkError as error:
        raise IamError(f"cannot tell whether the project {project} is empty: {error}", hint=error.hint) from error
    if owned:
        more = f" and {len(owned) - _NAMED} more" if len(owned) > _NAMED else ""
        raise IamError(f"the project {project} still owns {', '.join(owned[:_NAMED])}{more}", hint="delete them first")
    unchanged = mod_revision(marker) == (view[marker].mod_revision if marker in view else 0)
    view.pop(LIMITS + project, None)
    txn = withdraw_networks(view, lambda network: project_of(network) == project)
    return txn.when(unchanged).then(delete(marker), delete(LIMITS + project), delete(f"{EC2}{project}/", prefix=True))


def _owned(view: dict[str, KeyValue], project: str) -> Iterator[str]:
    for key, kv in view.items():
        name = key.rpartition("/")[2]
        if key.startswith(networks.VMS) and project_of(name) == project:
            yield f"the VM {short_name(name)}"
        elif key.startswith(IMAGES) and project_of(name) == project and _decode(kv).version:
            yield f"the image {short_name(name)}"
        elif key.startswith(BUCKETS) and _decode(kv).project == project:
            yield f"the bucket {name}"
        elif key == TENANTS + project:
            yield f"the metrics tenant {name}"
    state = NetworkState(view).of_project(project)
    for topology in (state.topology, state.confirmed):
        yield from (f"the {kind} {short_name(name)}" for kind in KINDS for name in topology.of(kind))


def _decode(kv: KeyValue) -> _Stored:
    return decode_or_none(kv, _Stored) or _Stored()
