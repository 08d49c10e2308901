"""Finds the users, groups and projects that Cedar policies name, and detaches policies from deleted ones. No I/O.

A reference to a deleted object gets the prefix ``deleted:``, which no valid name has. The policy thereby keeps its
meaning for everyone else, whereas removing it could lift a restriction.
"""

import re
from typing import Final

_GAP: Final = r"(?:\s|//[^\r\n]*)*+"
_TOKEN: Final = re.compile(rf'//[^\r\n]*|(?:\b(?P<type>\w+){_GAP}::{_GAP})?"(?P<id>(?:[^"\\]|\\.)*)"', re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(?:u\{([0-9a-fA-F_]+)}|x([0-9a-fA-F]{2})|')")


def without_entity(text: str, entity_type: str, name: str) -> str:
    """Return a policy in which nothing refers to the entity, or to the resources in it if it is a project."""

    def detach(token: re.Match[str]) -> str:
        if not token["type"]:
            return token[0]
        entity = token["type"], _ESCAPE.sub(_unescape, token["id"])
        if token["type"] == "Resource":
            entity = "Project", entity[1].partition("/")[0]
        return f'{token["type"]}::"deleted:{token["id"]}"' if entity == (entity_type, name) else token[0]

    return _TOKEN.sub(detach, text)


def _unescape(escape: re.Match[str]) -> str:
    digits = escape[1] or escape[2]
    return chr(int(digits.replace("_", ""), 16)) if digits else "'"
