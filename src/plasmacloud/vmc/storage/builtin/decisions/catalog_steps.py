"""Decides how a server's versions of an image follow the pool's catalog. This is a pure function.

A version is deleted only if the catalog names it as an earlier one, and has been replaced here or deleted there. So a
version that a restored store does not know is never lost.
"""

from collections.abc import Collection
from enum import Enum

from plasmacloud.vmc.model.image_catalog import CatalogEntry


class Action(Enum):
    NONE = "none"
    PUBLISH = "publish"  # make the version the catalog's
    FETCH = "fetch"
    DELETE = "delete"


def next_action(
    whole: Collection[str], damaged: Collection[str], entry: CatalogEntry | None
) -> tuple[Action, Collection[str]]:
    """Return what a server that has these versions of an image does, and with which versions."""
    known = () if entry is None else (entry.version, *entry.replaced)
    if unknown := [version for version in whole if version not in known]:
        return Action.PUBLISH, unknown[:1]
    if entry is None:
        return Action.NONE, ()
    if entry.version and entry.version not in whole:
        return Action.FETCH, (entry.version,)
    outdated = [version for version in (*whole, *damaged) if version in entry.replaced]
    return (Action.DELETE, outdated) if outdated else (Action.NONE, ())
