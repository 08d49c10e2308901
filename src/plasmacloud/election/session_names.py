"""The names (``application_name``) by which an election's sessions are found in ``pg_stat_activity``.

PostgreSQL truncates these names to 63 bytes and replaces non-ASCII characters. An election name or node ID that is too
long or not ASCII is therefore shortened and given a hash suffix. So is an election name with a space, which separates
the parts. Two nodes never get the same name, and only the sessions of one election share a prefix.
"""

import hashlib

_FAMILY = "election "
_SESSIONS = ("lock", "state")
_PART_CHARS = 23  # "election state " and two parts with a space between fit into 63 bytes
_DIGEST_CHARS = 8


def session_name(what: str, election: str, node_id: str) -> str:
    """Return the name of one session. ``what`` is ``lock`` or ``state``."""
    assert what in _SESSIONS
    election_part = _hashed(election).replace(" ", "_") if " " in election else _short(election)
    return f"{_FAMILY}{what} {election_part} {_short(node_id) if node_id else ''}"


def session_names(election: str, node_id: str = "") -> list[str]:
    """Return the names of a candidate's two sessions or, without ``node_id``, the prefixes of such names."""
    return [session_name(what, election, node_id) for what in _SESSIONS]


def is_candidate(name: str) -> bool:
    """Return whether a session with this name belongs to a candidate of any election."""
    return name.startswith(_FAMILY)


def _short(text: str) -> str:
    return text if text.isascii() and len(text) <= _PART_CHARS else _hashed(text)


def _hashed(text: str) -> str:
    digest = hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_CHARS]
    kept = text.encode("ascii", "replace").decode()[: _PART_CHARS - _DIGEST_CHARS - 1]
    return f"{kept}~{digest}"
