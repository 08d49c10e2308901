"""The documents of ``/v1/state``: the store's records, as far as the caller may see them."""

from collections.abc import Iterable, Mapping
from typing import Final, Literal

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client.types import KeyValue
from plasmacloud.common.network_model import records as network_records
from plasmacloud.vmc.model import records, replica_status
from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.model.known_servers import KNOWN_SERVERS
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.protection import Protection
from plasmacloud.vmc.service.store_health import StoreHealth

Part = Literal["inventory", "replicas", "moves", "networks", "health"]
"""A group of records. ``health`` has everything that `plasma status` needs, including the state of the store."""

_PREFIXES: Final[Mapping[Part, tuple[str, ...]]] = {
    "inventory": (*vms.PREFIXES, IMAGES),
    "replicas": (*replica_status.PREFIXES, KNOWN_SERVERS),
    "moves": (records.MOVES,),
    "networks": (network_records.PREFIX, records.VMS, records.OWNERS),
}
_BY_VM: Final = (records.VMS, records.OWNERS, records.EXPORTS, records.REPORTS, records.ARRIVALS, records.DEPARTURES)


def prefixes_of(parts: Iterable[Part]) -> tuple[str, ...]:
    """Return the key prefixes of the records in ``parts``."""
    found: list[str] = []
    for part in parts:
        if part == "health":
            from plasmacloud.operations.health.snapshot import PREFIXES  # It imports the records of all services.

            found += PREFIXES
        else:
            found += _PREFIXES[part]
    return tuple(dict.fromkeys(found))


def scope_of(parts: Iterable[Part], vm: str) -> tuple[list[str], list[str]]:
    """Return the prefixes and the single keys of the records in ``parts``. With ``vm``, other VMs are left out.

    The replicas of all disks remain, because they decide what the caller may see of a storage server.
    """
    prefixes = prefixes_of(parts)
    if not vm:
        return [*prefixes], []
    shared = [f"{it}{vm}/" if it == records.MOVES else it for it in prefixes if it not in _BY_VM]
    return shared, [prefix + vm for prefix in prefixes if prefix in _BY_VM]


def without_other_disks(view: View, vm: str) -> View:
    """Return a view without the replicas of other disks than that of ``vm``, if one is given."""

    def is_own(kv: KeyValue) -> bool:
        return vm.encode() in kv.value and (copies := decode_or_none(kv, Copies)) is not None and copies.vm == vm

    return {key: kv for key, kv in view.items() if not key.startswith(records.COPIES) or is_own(kv)} if vm else view


class StateRecord(msgspec.Struct, frozen=True):
    """A record of the store. Its value is JSON in the format of the server's release."""

    key: str
    value: bytes
    create_revision: int
    mod_revision: int


class ClusterState(msgspec.Struct, frozen=True, kw_only=True):
    """Records of the store, or in a stream the changes since the previous message.

    ``complete`` is false if the caller sees only some projects, in which case nothing about capacity or the cluster as
    a whole follows from the records. ``protections`` is computed from all records, on request. ``age_s`` is the time
    since the server last heard from the store. ``overview`` is the published assessment as JSON, on request.
    """

    records: list[StateRecord]
    deleted: list[str] = []
    complete: bool
    store: StoreHealth | None = None
    protections: dict[str, Protection] = {}
    age_s: float = 0.0
    overview: str = ""


class ConsoleLocation(msgspec.Struct, frozen=True, kw_only=True):
    """Where a VM's console is. ``over`` says why the VM will not run by itself, and is otherwise empty."""

    host: str
    reachable: bool
    over: str
    screen: bool
    network: bool


def _with_reports(view: View) -> View:
    kept = (item for item in view.items() if not item[0].startswith(replica_status.SERVER_REPORTS))
    return {key: replica_status.latest_version(view, key, kv) for key, kv in kept}


def changes_between(before: View, now: View) -> tuple[list[StateRecord], list[str]]:
    """Return the records that are new or different, and the keys that are gone.

    Clients get the reports of storage servers as new versions of those servers' records.
    """
    before, now = _with_reports(before), _with_reports(now)
    changed = [
        StateRecord(key, kv.value, kv.create_revision, kv.mod_revision)
        for key, kv in now.items()
        if before.get(key) != kv and _is_text(key)
    ]
    return changed, [key for key in before if key not in now and _is_text(key)]


def _is_text(key: str) -> bool:
    """Return whether a key is valid UTF-8, which JSON needs."""
    return key.encode(errors="ignore").decode() == key


def with_changes(view: View, state: ClusterState) -> View:
    """Return the view after the changes in ``state``, in key order."""
    now = dict(view)
    for key in state.deleted:
        now.pop(key, None)
    for it in state.records:
        now[it.key] = KeyValue(it.key.encode(), it.value, it.create_revision, it.mod_revision, version=0, lease=0)
    return dict(sorted(now.items()))
