"""Small objects in Ceph that several clients change by compare-and-swap. All calls block, and raise `PlasmaError`."""

from collections.abc import Callable
from typing import Final, TypeVar

import msgspec

from plasmacloud.base.errors import PlasmaError, reported_as
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph

_PADDING_BYTES: Final = 8192
"""A full Ceph pool accepts only writes that enlarge no object, and its VMs must still be fenced and deleted."""
_ATTEMPTS: Final = 100


class Revised(msgspec.Struct, frozen=True, kw_only=True):
    """A record that counts its changes. Its defaults describe an object that does not exist."""

    revision: int = 0


Record = TypeVar("Record", bound=Revised)


def update_object(ceph: Ceph, name: str, change: Callable[[bytes | None], bytes | None]) -> bytes | None:
    """Apply a change atomically, and return the result. ``change`` may be called repeatedly."""
    for _ in range(_ATTEMPTS):
        stored = ceph.read(name)
        content = change(stored)
        if content is None or content == stored:
            return stored
        if ceph.compare_and_swap(name, stored, content):
            return content
    raise PlasmaError(f"cannot update the object {name} in Ceph: other clients keep changing it", hint="try again")


def revise(ceph: Ceph, name: str, kind: type[Record], change: Callable[[Record], Record]) -> Record:
    """Update the record in an object, as `update_object` does, and keep the fields of later releases."""

    def encoded(stored: bytes | None) -> bytes | None:
        before = decode_object(name, stored, kind)
        if (after := change(before)) == before:
            return stored
        content = rewrite(stored, msgspec.structs.replace(after, revision=before.revision + 1))
        return content + b" " * (-len(content) % _PADDING_BYTES)

    return decode_object(name, update_object(ceph, name, encoded), kind)


def decode_object(name: str, stored: bytes | None, kind: type[Record]) -> Record:
    with reported_as(PlasmaError, f"the record {name} in Ceph is damaged", msgspec.MsgspecError):
        return kind() if stored is None else msgspec.json.decode(stored, type=kind)
