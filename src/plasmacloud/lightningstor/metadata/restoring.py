"""Decides where a version from a backup goes among the versions that its key has now. This module is pure."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from plasmacloud.lightningstor.records import Version

SUBRESOURCE: Final = "plasma-restore"
VERSION_HEADER: Final = "x-plasma-version"
"""The packed `Version` to restore, in base64. See `api.restores`."""
PART_HEADER: Final = "x-plasma-part"
"""The packed `Part` whose ciphertext the request carries, in base64."""
_BEHIND_ALL: Final = 1 << 63


def fallback_place(place: str) -> str:
    """Return the place for a version whose own is unusable. These keep their order, and sort behind all others."""
    return place and f"{int(place, 16) | _BEHIND_ALL:016x}"


def place_version(saved: Version, existing: Sequence[Version], *, versioned: bool) -> Version | None:
    """Return ``saved`` as it should be stored, or None if it is not needed. An empty place asks for a new version.

    ``existing`` begins with the current version. It includes the null version, and those at the two places that
    ``saved`` can have. Newer data stays current, and an object that is only hidden by a delete marker comes back.
    """
    head, was_visible = next(iter(existing), None), not saved.replaced_ms and not saved.marker
    if not versioned:
        return replace(saved, null=True) if was_visible and head is None else None
    if head is None:
        return saved
    places = saved.place, fallback_place(saved.place)
    is_present = any(
        (each.null and saved.null) or (each.place in places and each.modified_ms == saved.modified_ms)
        for each in existing
    )
    if saved.place and not is_present and saved.place < head.place and saved.modified_ms >= head.modified_ms:
        return None if saved.marker else saved  # The user has removed that marker to get the object back.
    if was_visible and head.marker:
        return replace(saved, place="")
    taken = {each.place for each in existing}
    free = [place for place in places if place > head.place and place not in taken]
    return replace(saved, place=free[0]) if free and not is_present else None
