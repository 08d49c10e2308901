"""Keeps two clusters from managing one namespace in Ceph, where they would fence and delete each other's data.

A cluster is identified by its store. A restored store has a new ID, because its original may still be running.
"""

from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.storage.shared.ceph.librados import Ceph

_OBJECT: Final = "owner"


class _Owner(msgspec.Struct, frozen=True):
    store_id: int
    takeovers: tuple[str, ...] = ()  # each `CephPool.takeover` that has been used


def check_owner(ceph: Ceph, store_id: int, *, claim: bool) -> None:
    """Raise `ConfigError` if another cluster owns the namespace. With ``claim``, become its owner otherwise."""
    stored, takeover = ceph.read(_OBJECT), ceph.config.takeover
    owner = _Owner(store_id) if stored is None else msgspec.json.decode(stored, type=_Owner)
    if takeover.startswith(f"{store_id}:") and takeover not in owner.takeovers:
        owner = _Owner(store_id, (*owner.takeovers, takeover))
    if owner.store_id != store_id:
        raise ConfigError(
            f"the RBD namespace {ceph.config.namespace} belongs to another cluster, or to this one before its store "
            "was restored; if that cluster no longer runs, use `plasma pool add --take-over`"
        )
    content = msgspec.json.encode(owner)
    if claim and content != stored and not ceph.compare_and_swap(_OBJECT, stored, content):
        check_owner(ceph, store_id, claim=True)
