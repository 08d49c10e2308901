"""Keeps the destinations of release 0.2.0 store-only.

That release backed up only the store by default, so its destinations may be far too small for anything else. The
decision is written to the destination, because the backups from which it is derived are eventually pruned.
"""

from typing import Final

from plasmacloud.backup.destinations import BackupDestination, stored_sources

DATA_SOURCES: Final = ("vms/", "objects/", "buckets/", "metrics/", "images/")
NOTICE: Final = (
    "only the store is backed up, because release 0.2.0 began this destination; "
    "to add VMs, images, buckets and metrics, pass --all once, or set all = true under [backup]"
)
_SCOPE: Final = "scope"
_STORE, _ALL = b"store", b"all"


async def stays_store_only(home: BackupDestination, *, widen: bool) -> bool:
    """Return whether a run that selects no sources backs up only the store. ``widen`` ends that permanently."""
    async with home.blobs() as blobs:
        stored = await blobs.read(_SCOPE)
        if stored is None and not any(each.release.startswith("0.2.") for each in await home.backups()):
            return False
        scope = _ALL if widen else stored or (_ALL if await _has_data(home) else _STORE)
        if scope != stored:
            await blobs.write(_SCOPE, scope)
    return scope == _STORE


async def _has_data(home: BackupDestination) -> bool:
    sources = [each for each in await stored_sources(home) if each.startswith(DATA_SOURCES)]
    return any([await home.below(each).backups() for each in sources])
