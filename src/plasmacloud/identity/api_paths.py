"""API paths that are built from the names of objects."""

from urllib.parse import quote

from plasmacloud.identity.records import BadName


def at(*parts: str) -> str:
    """Build an API path from names, rejecting any that could escape its segment. Raises `BadName`."""
    for part in parts:
        if "/" in part or part in ("", ".", ".."):
            raise BadName(f"{part!r} is not a valid name")
    return "/v1/" + "/".join(quote(part, safe="", errors="surrogateescape") for part in parts)
