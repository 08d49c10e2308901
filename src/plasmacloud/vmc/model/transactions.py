"""Batch the edits of many VMs into few transactions.

An `Edit` holds the writes for one VM, with the record versions that they are based on. A dead host may have had
hundreds of VMs, so their edits are packed into transactions as large as the store allows.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from plasmacloud.client.ops import Compare, Op, Txn, mod_revision
from plasmacloud.control.reconciler import View, Write

_MOST: Final = 100
"""The limit on comparisons and on operations per transaction. etcd allows 128, and the leadership fence needs some."""
_NAMED: Final = 5


class Edit(msgspec.Struct, frozen=True, kw_only=True):
    """The conditional writes for one VM. ``why`` is logged."""

    compares: tuple[Compare, ...]
    ops: tuple[Op, ...]
    why: str


def unchanged(view: View, *keys: str) -> tuple[Compare, ...]:
    """Return comparisons that the keys are unchanged since ``view``, or still absent."""
    return tuple(mod_revision(key) == (view[key].mod_revision if key in view else 0) for key in keys)


def transactions(edits: Iterable[Edit]) -> Iterator[Write]:
    """Pack the edits into transactions, preserving their order."""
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
