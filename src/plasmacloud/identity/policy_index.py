"""An index of policies, so that a request is evaluated only against those that can apply to it.

A policy's scope is in its head: ``forbid(principal in Group::"ops", action == …, resource)``. In Cedar, a policy whose
head excludes a request has no effect on it and can be skipped. A head constraint that this index does not understand is
treated as matching everything.
"""

import functools
import json
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from plasmacloud.identity.policies import AccessRequest, Effect, Verdict, with_id
from plasmacloud.identity.records import Policy

if TYPE_CHECKING:
    from cedarpy import PolicySet

_MOST_VERDICTS: Final = 4096
_MOST_SETS: Final = 256
_MOST_HEADS: Final = 4096
_NONE: Final = Verdict(Effect.NONE, "")


class Entity(NamedTuple):
    """A Cedar entity reference."""

    type: str
    id: str


class Head(NamedTuple):
    """A policy's scope: a user or group, actions, and a resource or project. None matches everything."""

    principal: Entity | None
    actions: tuple[str, ...] | None
    resource: Entity | None


class Rules:
    """The indexed policies of a directory."""

    def __init__(self, policies: tuple[Policy, ...]) -> None:
        self._by_head: dict[tuple[str | None, Entity | None], list[tuple[Entity | None, Policy]]] = defaultdict(list)
        self._readable = True
        self.judge: Callable[[AccessRequest], Verdict] = functools.lru_cache(_MOST_VERDICTS)(self._judge)
        """Evaluate a request, with caching. A broken policy forbids, because it may have been meant to."""
        for policy in policies:
            try:
                head = _read_head(policy)
            except ValueError:
                self._readable = False
            else:
                for action in (None,) if head.actions is None else head.actions:
                    self._by_head[action, head.principal].append((head.resource, policy))

    def _judge(self, request: AccessRequest) -> Verdict:
        if not self._readable:
            return Verdict(Effect.FORBID, "(unreadable policy)")
        found = tuple(self._about(request))
        return _evaluate(found, request) if found else _NONE

    def _about(self, request: AccessRequest) -> Iterator[Policy]:
        places = (None, Entity("Project", request.project), Entity("Resource", f"{request.project}/{request.name}"))
        who = (None, Entity("User", request.user), *(Entity("Group", group) for group in request.groups))
        for action in (None, request.action):
            for principal in who:
                for resource, policy in self._by_head.get((action, principal), ()):
                    if resource in places:
                        yield policy


@functools.lru_cache(maxsize=2)
def make_rules(policies: tuple[Policy, ...]) -> Rules:
    """Build the index, with caching because most IAM changes leave the policies unchanged."""
    return Rules(policies)


@functools.lru_cache(maxsize=_MOST_HEADS)
def _read_head(policy: Policy) -> Head:
    """Parse a policy's scope. Raises `ValueError` unless the text is exactly one policy."""
    import cedarpy

    parsed = json.loads(cedarpy.policies_to_json_str(with_id(policy.name, policy.text)))
    (said,) = parsed["staticPolicies"].values()
    action = said["action"]
    actions = action.get("entities", [action["entity"]] if "entity" in action else None)
    return Head(
        principal=_entity(said["principal"]),
        actions=None if actions is None else tuple(each["id"] for each in actions),
        resource=_entity(said["resource"]),
    )


def _entity(said: dict[str, Any]) -> Entity | None:
    """Return the entity E of an ``== E``, ``in E`` or ``is T in E`` constraint, or None."""
    found = said.get("entity") or said.get("in", {}).get("entity")
    return Entity(found["type"], found["id"]) if found else None


def _evaluate(policies: tuple[Policy, ...], request: AccessRequest) -> Verdict:
    import cedarpy

    asked = {
        "principal": {"type": "User", "id": request.user},
        "action": {"type": "Action", "id": request.action},
        "resource": {"type": "Resource", "id": f"{request.project}/{request.name}"},
    }
    result = cedarpy.is_authorized(asked, _compile(policies), msgspec.json.encode(_entities(request)).decode())
    if result.diagnostics.errors:
        return Verdict(Effect.FORBID, "(policy evaluation failed)")
    by = ", ".join(sorted(result.diagnostics.id_annotations_by_reason.values()))
    if result.allowed:
        return Verdict(Effect.PERMIT, by)
    return Verdict(Effect.FORBID if result.diagnostics.reasons else Effect.NONE, by)


def _entities(request: AccessRequest) -> list[dict[str, object]]:
    groups = [{"type": "Group", "id": group} for group in request.groups]
    project = {"type": "Project", "id": request.project}
    user = {"type": "User", "id": request.user}
    resource = {"type": "Resource", "id": f"{request.project}/{request.name}"}
    return [
        {"uid": user, "attrs": {"machine": request.machine}, "parents": groups},
        {"uid": resource, "attrs": {"name": request.name}, "parents": [project]},
    ]


@functools.lru_cache(maxsize=_MOST_SETS)
def _compile(policies: tuple[Policy, ...]) -> "PolicySet":
    """Parse policies into a set, with caching because parsing takes longer than a decision."""
    from cedarpy import PolicySet

    return PolicySet.from_str("".join(with_id(policy.name, policy.text) for policy in policies))
