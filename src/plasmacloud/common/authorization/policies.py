"""Policies: what roles are too coarse for, in the language Cedar (https://docs.cedarpolicy.com).

A `forbid` takes away what a role gives, a `permit` gives what no role does. They have no say in identities themselves,
so that an administrator can always take a policy back.
"""

import functools
import json
from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from cedarpy import Schema

MAX_CHARS: Final = 4096
MAX_POLICIES: Final = 1000


class Effect(Enum):
    """What policies say to a request."""

    NONE = "none"
    PERMIT = "permit"
    FORBID = "forbid"


class Verdict(NamedTuple):
    """``by``: the policies that it comes from."""

    effect: Effect
    by: str


class AccessRequest(NamedTuple):
    """``name`` of what it is about, in a project; empty: all that is there."""

    user: str
    machine: bool
    groups: tuple[str, ...]
    action: str
    project: str
    name: str


def find_mistake(name: str, text: str, actions: tuple[str, ...]) -> str:
    """What is wrong with the text of a policy; empty: nothing."""
    import cedarpy

    if len(text) > MAX_CHARS:
        return f"it has more than {MAX_CHARS} characters"
    labelled = with_id(name, text)
    try:
        parsed = json.loads(cedarpy.policies_to_json_str(labelled))
    except ValueError as error:
        return str(error)
    if len(parsed["staticPolicies"]) != 1 or parsed["templates"]:
        return "one policy is one statement, permit or forbid"
    found = cedarpy.validate_policies(labelled, str(_schema(actions)))
    return "; ".join(error.error.replace("for policy `policy0`, ", "") for error in found.errors)


def with_id(name: str, text: str) -> str:
    """With its name, which a verdict names it by."""
    return f'@id("{name}")\n{text}\n'


@functools.lru_cache(maxsize=2)
def _schema(actions: tuple[str, ...]) -> "Schema":
    """What policies can be about."""
    from cedarpy import Schema

    names = ", ".join(f'"{action}"' for action in actions)
    return Schema.from_str(f"""
        entity Group;
        entity Project;
        entity User in [Group] {{ machine: Bool }};
        entity Resource in [Project] {{ name: String }};
        action {names} appliesTo {{ principal: User, resource: Resource }};
    """)
