"""The release levels, and the level that each setting and format needs.

Each minor release has the next level. The cluster has one stored level, which `control.cluster_level` raises once
every machine has accepted a release. Only adjacent releases run together, so whatever `PREVIOUS_LEVEL` supports needs
no check. Stored data of every release stays readable.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError

LEVEL: Final = 8
"""The level of this release."""
PREVIOUS_LEVEL: Final = LEVEL - 1
"""The level of the oldest release that may run beside this one."""
_FIRST_LEVELS: Final = (0,)
"""The level of release 0.0, of release 1.0, and so on."""

FEATURE_LEVELS: Final[Mapping[str, int]] = {
    # An entry and its checks are deleted once its level is `PREVIOUS_LEVEL`.
    "pool-settings": 8,
    "deferred-audit-entries": 8,
    "private-images": 8,
    "trash": 8,
    "webhook-projects": 8,
    "ciphertext-backups": 8,
    "unencrypted-destinations": 8,
    "shared-chunks": 8,
    "vm-limits": 8,
    "sealed-vm-secrets": 8,
}
"""The level of each setting and format that the previous release would misread, ignore or erase.

The writer passes the name to `cluster_level.require` or `cluster_level.allows` before its first write.
"""


class LevelError(ConfigError):
    """A request needs another release level than the cluster or this program has. Nothing was changed."""


def release_of(level: int) -> str:
    """Return the first release of a level."""
    major = max((major for major, first in enumerate(_FIRST_LEVELS) if first <= level), default=0)
    return f"{major}.{level - _FIRST_LEVELS[major]}.0"


def level_of(release: str) -> int:
    """Return the level of a release such as ``0.4.1``. Raises `ValueError`.

    For a major version that this release does not know, the result is the lowest possible level. The later release
    knows the true one, and checks the upgrade itself.
    """
    major, minor = map(int, release.split(".")[:2])
    if major < len(_FIRST_LEVELS):
        return _FIRST_LEVELS[major] + minor
    return LEVEL + 1 + major - len(_FIRST_LEVELS) + minor


def encode_registration(record: msgspec.Struct, level: int = LEVEL) -> bytes:
    """Encode a server's registration as JSON, together with the level that the server accepts."""
    return msgspec.json.encode({**msgspec.to_builtins(record), "release_level": level})
