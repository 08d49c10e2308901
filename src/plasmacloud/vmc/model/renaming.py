"""Moves the records of a stopped VM to another name. The disk keeps its name, so no file changes. No I/O."""

from typing import Final

from msgspec.structs import replace

from plasmacloud.client import Txn, delete, put
from plasmacloud.control.partitioned_view import records_below
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.model.transactions import unchanged

_MOVED: Final = (records.OWNERS, records.EXPORTS, records.REPORTS, records.SEEDS)
_DROPPED: Final = (records.VMS, records.ARRIVALS, records.DEPARTURES)


def prefixes_of(spec: VmSpec) -> list[str]:
    """Return what the view of `move_records` must have."""
    own = (kind + spec.name for kind in (*_MOVED, *_DROPPED))
    return [*own, f"{records.MOVES}{spec.name}/", records.COPIES + spec.disk]


def move_records(view: View, spec: VmSpec, copies: Copies | None, new_name: str) -> tuple[VmSpec, Txn]:
    """Return the renamed spec, and a transaction that fails if the records have changed or the new name is taken."""
    name, original = spec.name, spec.original_name or spec.name
    renamed = replace(spec, name=new_name, staging="", original_name="" if original == new_name else original)
    writes = {records.VMS + new_name: rewrite(view[records.VMS + name], renamed)}
    writes |= {kind + new_name: view[kind + name].value for kind in _MOVED if kind + name in view}
    moves = f"{records.MOVES}{name}/"
    for key, kv in records_below(view, moves).items():
        writes[f"{records.MOVES}{new_name}/{key.removeprefix(moves)}"] = kv.value
    if copies is not None:
        moved = replace(copies, vm=new_name, original_name=renamed.original_name)
        writes[records.COPIES + spec.disk] = rewrite(view[records.COPIES + spec.disk], moved)
    removed = [kind + name for kind in (*_MOVED, *_DROPPED)]
    read = {*writes, *removed, records.OWNERS + new_name, records.COPIES + spec.disk}
    txn = Txn().when(*unchanged(view, *sorted(read))).then(*(put(key, value) for key, value in writes.items()))
    return renamed, txn.then(*map(delete, removed), delete(moves, prefix=True))
