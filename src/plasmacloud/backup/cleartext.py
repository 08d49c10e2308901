"""Decides whether a destination may get unencrypted backups, and which secrets those must leave out.

A new destination needs a key or the operator's consent. The consent is kept as a file in the destination, so that it
applies to all machines and commands. One that already has unencrypted backups of the store is older than this rule,
and keeps getting backups. Neither kind gets anything that opens other data in clear (`redaction`, `sealing`).
"""

import enum
from collections.abc import Sequence
from typing import Final, Protocol, runtime_checkable

from plasmacloud.backup.destinations import BackupDestination
from plasmacloud.backup.sources import Source
from plasmacloud.base.errors import ConfigError

_CONSENT: Final = "unencrypted"


@runtime_checkable
class _HoldsSecrets(Protocol):
    def without_secrets(self) -> Source:
        """Return the same source for a destination without a key."""


class Cleartext(enum.Enum):
    """The operator's word on a destination that has no key."""

    LOCAL = enum.auto()
    """It is the machine's own directory beside the store's data, so its backups reveal nothing new."""
    ACCEPTED = enum.auto()
    UNDECIDED = enum.auto()


async def admit_unencrypted(home: BackupDestination, cleartext: Cleartext) -> None:
    """Raise `ConfigError` unless a destination may get unencrypted backups."""
    async with home.blobs() as blobs:
        if await blobs.read(_CONSENT) is not None:
            return
        if cleartext is Cleartext.ACCEPTED:
            await blobs.create(_CONSENT, b"These backups are not encrypted, and hold no keys or credentials.\n")
            return
    if not any(not each.sealed for each in (await home.backups())[:1]):
        raise ConfigError(
            f"no backup was taken, because {home} has no encryption key",
            hint="create one with `plasma backup key FILE` and pass it as --key-file, or pass --unencrypted; "
            "the [backup] table has the same settings",
        )


async def without_secrets(home: BackupDestination, cleartext: Cleartext, sources: Sequence[Source]) -> list[Source]:
    """Return the sources as they may be backed up to ``home`` without a key. Raises `PlasmaError`."""
    if cleartext is Cleartext.LOCAL:
        return list(sources)
    await admit_unencrypted(home, cleartext)
    return [each.without_secrets() if isinstance(each, _HoldsSecrets) else each for each in sources]
