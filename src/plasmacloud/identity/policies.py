"""Fine-grained access policies in the Cedar language (https://docs.cedarpolicy.com).

A `forbid` overrides a role, and a `permit` grants what no role does. Policies do not apply to IAM actions, so an
administrator can always remove one.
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
    """The combined effect of the policies on a request."""

    NONE = "none"
    PERMIT = "permit"
    FORBID = "forbid"


class Verdict(NamedTuple):
    """The result of evaluating policies. ``by`` names the policies that determined it."""

    effect: Effect
    by: str


class AccessRequest(NamedTuple):
    """A request to authorise. ``name`` is the resource within the project, or empty for the whole project."""

    user: str
    machine: bool
    groups: tuple[str, ...]
    action: str
    project: str
    name: str


def find_mistake(name: str, text: str, actions: tuple[str, ...]) -> str:
    """Validate a policy's text, and return the error or an empty string."""
    import cedarpy

    if len(text) > MAX_CHARS:
        return f"it has more than {MAX_CHARS} characters"
    labelled = with_id(name, text)
    try:
        parsed = json.loads(cedarpy.policies_to_json_str(labelled))
    except ValueError as error:
        return str(error)
    if len(parsed["staticPolicies"]) != 1 or parsed["templates"]:
        return "a policy must be exactly one permit or forbid statement"
    found = cedarpy.validate_policies(labelled, str(_schema(actions)))
    return "; ".join(error.error.replace("for policy `policy0`, ", "") for error in found.errors)


def with_id(name: str, text: str) -> str:
    """Annotate a policy with its name, so that verdicts can cite it."""
    return f'@id("{name}")\n{text}\n'


@functools.lru_cache(maxsize=2)
def _schema(actions: tuple[str, ...]) -> "Schema":
    """Return the Cedar schema that policies are validated against."""
    from cedarpy import Schema

    names = ", ".join(f'"{action}"' for action in actions)
    return Schema.from_str(f"""
        entity Group;
        entity Project;
        entity User in [Group] {{ machine: Bool }};
        entity Resource in [Project] {{ name: String }};
        action {names} appliesTo {{ principal: User, resource: Resource }};
    """)
