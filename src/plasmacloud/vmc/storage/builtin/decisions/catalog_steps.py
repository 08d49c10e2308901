"""Decides how a server's copy of an image follows the pool's catalog. This is a pure function.

A file is replaced or deleted only if the catalog names its version as an earlier one. So neither a file that an
operator has copied into the directory nor a file that a restored store does not know is ever lost.
"""

import os
from enum import Enum

import msgspec

from plasmacloud.vmc.model.image_catalog import CatalogEntry


class LocalImage(msgspec.Struct, frozen=True, kw_only=True):
    """A server's file of an image."""

    version: str
    agreed: str = ""  # the last version that both this server and the catalog had
    size_bytes: int = 0
    mtime_ns: int = 0

    def is_truncated(self, status: os.stat_result) -> bool:
        """Return whether the file is shorter than recorded, with an unchanged modification time."""
        return status.st_mtime_ns == self.mtime_ns and status.st_size < self.size_bytes


class Action(Enum):
    NONE = "none"
    AGREE = "agree"  # record that the file is the catalog's version
    PUBLISH = "publish"  # make the file the catalog's version
    FETCH = "fetch"
    DELETE = "delete"
    CONFLICT = "conflict"  # the file was copied in by hand, and the pool has another image of that name


def next_action(local: LocalImage | None, entry: CatalogEntry | None) -> Action:
    """Return what a server does about one image name."""
    if local is None:
        return Action.FETCH if entry is not None and entry.version else Action.NONE
    if entry is None:
        return Action.PUBLISH
    if local.version == entry.version:
        return Action.NONE if local.agreed == local.version else Action.AGREE
    if local.agreed != local.version:
        return Action.PUBLISH if entry.version in ("", local.agreed) else Action.CONFLICT
    if local.version in entry.replaced:
        return Action.FETCH if entry.version else Action.DELETE
    return Action.PUBLISH
