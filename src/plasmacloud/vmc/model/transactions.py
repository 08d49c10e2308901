"""Edits of many VMs, in few transactions.

An `Edit` is what has to be written about one VM, with the versions of the records that it was decided on. A dead host
may have had hundreds of VMs; their edits travel together, as many in a transaction as a store takes.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from plasmacloud.client.ops import Compare, Op, Txn, mod_revision
from plasmacloud.control.reconciler import View, Write

_MOST: Final = 100
"""Comparisons, and operations, in a transaction. etcd takes 128, and the leadership is compared as well."""
_NAMED: Final = 5


class Edit(msgspec.Struct, frozen=True, kw_only=True):
    """About one VM. ``why``: for the log."""

    compares: tuple[Compare, ...]
    ops: tuple[Op, ...]
    why: str


def unchanged(view: View, *keys: str) -> tuple[Compare, ...]:
    """The records are as in the view; those that it does not have are still missing."""
    return tuple(mod_revision(key) == (view[key].mod_revision if key in view else 0) for key in keys)


def transactions(edits: Iterable[Edit]) -> Iterator[Write]:
    """All edits, in their order."""
    compares: dict[Compare, None] = {}
    ops: list[Op] = []
    whys: list[str] = []
    for edit in edits:
        if len(ops) + len(edit.ops) > _MOST or len(compares) + len(edit.compares) > _MOST:
            yield _write(compares, ops, whys)
            compares, ops, whys = {}, [], []
        compares.update(dict.fromkeys(edit.compares))
        ops += edit.ops
        whys.append(edit.why)
    if ops:
        yield _write(compares, ops, whys)


def _write(compares: Iterable[Compare], ops: Iterable[Op], whys: list[str]) -> Write:
    more = f"; and {len(whys) - _NAMED} more" if len(whys) > _NAMED else ""
    return Write(Txn().when(*compares).then(*ops), "; ".join(whys[:_NAMED]) + more)
