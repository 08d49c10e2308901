"""Finds the parts of a well-typed Cedar policy that can never match. No I/O.

Cedar's validator checks types and scopes, but knows neither our names nor which objects exist. A ``permit`` may name an
object that will be created later, because a slip in it opens nothing.
"""

import json
from collections.abc import Iterator
from typing import Any, Final

from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE

_COMPARABLE: Final = {
    ("principal", "=="): ("User",),
    ("principal", "!="): ("User",),
    ("principal", "in"): ("User", "Group"),
    ("resource", "=="): ("Resource",),
    ("resource", "!="): ("Resource",),
    ("resource", "in"): ("Resource", "Project"),
}
_ATTRIBUTES: Final = {"principal": "machine", "resource": "name"}
_WITHOUT_RECORD: Final = ("deleted:", "plasma.")
"""The prefixes of references to deleted objects, and of FlareDB's built-in tenants."""


def find_slip(directory: Directory, text: str) -> str:
    """Return why a part of a valid policy can never match, or an empty string."""
    import cedarpy

    (policy,) = json.loads(cedarpy.policies_to_json_str(text))["staticPolicies"].values()
    return next(_slips(directory, policy), "")


def _slips(directory: Directory, policy: dict[str, Any]) -> Iterator[str]:
    if any(each["body"] == {"Value": each["kind"] == "unless"} for each in policy["conditions"]):
        yield "its condition never holds"
    for kind, name in _entities(policy):
        if kind == "Resource" and "/" not in name:
            yield f'a resource is written with its project, such as Resource::"{DEFAULT_PROJECT}/{name}"'
        needed = ("Project", name.partition("/")[0]) if kind == "Resource" else (kind, name)
        if policy["effect"] == "forbid" and not _exists(directory, *needed):
            yield f"there is no {needed[0].lower()} {needed[1]}"
    for operator, operands in _members(policy["conditions"]):
        if operator == "has" and (variable := operands["left"].get("Var")) in _ATTRIBUTES:
            if operands["attr"] != _ATTRIBUTES[variable]:
                yield f"the only attribute of {variable} is {_ATTRIBUTES[variable]}"
        elif "left" in operands and (kinds := _COMPARABLE.get((operands["left"].get("Var"), operator))):
            for kind, _ in _entities(operands["right"]):
                if kind not in kinds:
                    yield f"`{operands['left']['Var']} {operator}` needs a {' or '.join(kinds)}, not a {kind}"


def _exists(directory: Directory, kind: str, name: str) -> bool:
    known = {"User": directory.users, "Group": directory.groups, "Project": directory.projects}
    is_built_in = kind == "Project" and name in (DEFAULT_PROJECT, EVERYWHERE)
    return kind not in known or name in known[kind] or is_built_in or name.startswith(_WITHOUT_RECORD)


def _entities(tree: object) -> Iterator[tuple[str, str]]:
    return ((it["type"], it["id"]) for key, it in _members(tree) if key in ("entity", "__entity") and "id" in it)


def _members(tree: object) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield every named object in a JSON tree."""
    if isinstance(tree, dict):
        yield from ((key, value) for key, value in tree.items() if isinstance(value, dict))
    for child in tree.values() if isinstance(tree, dict) else tree if isinstance(tree, list) else ():
        yield from _members(child)
