"""Adds what is known about a request to its event, within size limits and without secrets."""

from typing import Final

import msgspec

from plasmacloud.common.audit.entries import Event
from plasmacloud.identity.request_notes import RequestNotes
from plasmacloud.identity.secret_tokens import without_secrets

_MOST_CHARS: Final = 200
_MOST_CHECKS: Final = 50
_MOST_DETAIL_CHARS: Final = 1000


def with_notes(event: Event, notes: RequestNotes) -> Event:
    """Add a request's notes to its event. Checks of mere visibility are left out."""
    checks = [it for it in notes.checks if it != event.what and not it.partition(" ")[0].endswith(".read")]
    if len(checks) > _MOST_CHECKS:
        checks[_MOST_CHECKS:] = [f"and {len(checks) - _MOST_CHECKS} more"]
    details = without_secrets(notes.details[:_MOST_DETAIL_CHARS])
    return msgspec.structs.replace(event, checks=tuple(map(shortened, checks)), details=details, dry_run=notes.dry_run)


def shortened(text: str) -> str:
    return without_secrets(text)[:_MOST_CHARS].encode(errors="replace").decode()
