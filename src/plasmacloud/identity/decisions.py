"""Authorisation decisions, from the role that an action requires, the user's roles, and policies.

`decide` is the only function that grants access.
"""

from typing import Final

import msgspec

from plasmacloud.identity.directory import Directory
from plasmacloud.identity.policies import AccessRequest, Effect
from plasmacloud.identity.records import EVERYWHERE, Role

NEEDED: Final[dict[str, Role]] = {
    "vm.read": Role.VIEWER,
    "vm.start": Role.OPERATOR,
    "vm.stop": Role.OPERATOR,
    "vm.restart": Role.OPERATOR,
    "vm.pause": Role.OPERATOR,
    "vm.resume": Role.OPERATOR,
    "vm.migrate": Role.OPERATOR,
    "vm.console": Role.OPERATOR,
    "vm.snapshot": Role.OPERATOR,
    "vm.delete-snapshot": Role.ADMIN,
    "vm.rollback": Role.ADMIN,
    "vm.export": Role.ADMIN,
    "vm.put": Role.ADMIN,
    "vm.delete": Role.ADMIN,
    "vm.read-cloud-init": Role.ADMIN,
    "vm.forward": Role.OPERATOR,
    "image.read": Role.VIEWER,
    "image.put": Role.ADMIN,
    "image.delete": Role.ADMIN,
    "backup.read": Role.VIEWER,
    "backup.create": Role.OPERATOR,
    "backup.restore": Role.ADMIN,
    "backup.delete": Role.ADMIN,
    "quota.read": Role.VIEWER,
    "quota.change": Role.ADMIN,
    "cluster.read": Role.VIEWER,
    "cluster.change": Role.ADMIN,
    "cluster.admin": Role.ADMIN,
    "host.change": Role.ADMIN,
    "host.drain": Role.OPERATOR,
    "host.confirm-dead": Role.ADMIN,
    "network.read": Role.VIEWER,
    "network.change": Role.ADMIN,
    "election.read": Role.VIEWER,
    "election.fail-over": Role.OPERATOR,
    "election.probe": Role.OPERATOR,
    "election.recover": Role.ADMIN,
    "s3.read": Role.VIEWER,
    "s3.write": Role.OPERATOR,
    "s3.admin": Role.ADMIN,
    "metrics.read": Role.VIEWER,
    "metrics.write": Role.OPERATOR,
    "metrics.sql": Role.ADMIN,
    "metrics.delete": Role.ADMIN,
    "audit.read": Role.VIEWER,
    "iam.read": Role.VIEWER,
    "iam.bind": Role.ADMIN,
    "iam.change": Role.ADMIN,
}
"""The minimum role for each action."""

CREATE_CREDENTIAL: Final = "credential.create"
"""The action that lets a short-lived credential grant lasting access. No role has it; only a policy can permit it."""
ACTIONS: Final = (*NEEDED, CREATE_CREDENTIAL)
IN_PROJECTS: Final = ("vm.", "image.", "network.", "backup.")
"""The prefixes of the actions whose objects have full names."""

_RANK: Final = {role: rank for rank, role in enumerate(Role)}


class Decision(msgspec.Struct, frozen=True, kw_only=True):
    """An authorisation result. ``why`` is an explanation for the caller."""

    allowed: bool
    why: str


UNDER_POLICIES: Final = tuple(action for action in ACTIONS if not action.startswith(("iam.", "cluster.admin")))
"""The actions that policies apply to. IAM actions are exempt, so that a policy can always be removed.

``cluster.admin`` covers the administration of the cluster itself. No policy permits it, not even one for all actions,
so that an upgrade widens no grant. A policy that forbids ``cluster.change`` forbids it too.
"""


def decide(directory: Directory, user: str, action: str, project: str, name: str = "") -> Decision:
    """Decide whether a user may perform an action on a resource. Use `EVERYWHERE` for resources in no project."""
    if action not in ACTIONS:
        return Decision(allowed=False, why=f"unknown action {action}; known actions: {', '.join(ACTIONS)}")
    who = directory.users.get(user)
    if who is None or who.disabled:
        return Decision(allowed=False, why=f"{user} is disabled" if who else f"user {user} does not exist")
    by_role = _decide_by_role(directory, user, action, project)
    if action == "cluster.admin" and by_role.allowed:
        change = decide(directory, user, "cluster.change", project, name)
        return by_role if change.allowed else change
    if action not in UNDER_POLICIES:
        return by_role
    groups = directory.groups_of(user)
    verdict = directory.rules.judge(AccessRequest(user, who.machine, groups, action, project, name))
    if verdict.effect is Effect.FORBID:
        return Decision(allowed=False, why=f"a policy forbids it: {verdict.by}")
    if verdict.effect is Effect.PERMIT and not by_role.allowed:
        return Decision(allowed=True, why=f"a policy permits it: {verdict.by}")
    return by_role


def _decide_by_role(directory: Directory, user: str, action: str, project: str) -> Decision:
    needed = NEEDED.get(action)
    if needed is None:
        return Decision(allowed=False, why=f"no role includes {action}, and no policy permits it")
    where = "everything" if project == EVERYWHERE else f"the project {project}"
    best = max(directory.bindings_of(user, project), key=lambda binding: _RANK[binding.role], default=None)
    if best is None:
        return Decision(allowed=False, why=f"{user} has no role for {where}; {action} needs {needed}")
    through = "" if best.subject == user else f" through {best.subject}"
    scope = "everything" if best.project == EVERYWHERE else f"the project {best.project}"
    allowed = _RANK[best.role] >= _RANK[needed]
    return Decision(allowed=allowed, why=f"{user} is {best.role} of {scope}{through}; {action} needs {needed}")


def roles_of(directory: Directory, user: str) -> dict[str, Role]:
    """Return the user's strongest role in each project, including roles from groups."""
    places = {binding.project for binding in directory.bindings.values()}
    found = {place: [each for each in directory.bindings_of(user, place) if each.project == place] for place in places}
    return {
        place: max((binding.role for binding in bindings), key=_RANK.__getitem__)
        for place, bindings in sorted(found.items())
        if bindings
    }
