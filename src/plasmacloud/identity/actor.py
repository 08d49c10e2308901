"""The user on whose behalf a service acts, with their permissions."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from plasmacloud.base.problems import FORBIDDEN, Problem
from plasmacloud.identity.projects import project_of, short_name
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE
from plasmacloud.identity.request_notes import note_check

if TYPE_CHECKING:
    from plasmacloud.identity.decisions import Decision
    from plasmacloud.identity.directory import Directory

Decide = Callable[[str, str, str], "Decision"]
"""Decides on an action, a project, and the name of a resource in that project, which may be empty."""


class Actor:
    """A user's permissions. Each question is answered from the current IAM records, so a stream sees revocations.

    Without ``decide`` everything is allowed. ``known_projects`` returns the names of the projects that exist.
    """

    def __init__(
        self, name: str = "", decide: Decide | None = None, known_projects: Callable[[], list[str]] = list
    ) -> None:
        self.name = name
        self._decide = decide
        self._known_projects = known_projects

    @classmethod
    def of(cls, user: str, directory: Callable[[], "Directory"]) -> "Actor":
        """Return the actor of an IAM user. ``directory`` returns the current records."""
        from plasmacloud.identity.decisions import decide

        return cls(
            user,
            lambda action, project, name: decide(directory(), user, action, project, name),
            lambda: list(directory().projects),
        )

    @property
    def unrestricted(self) -> bool:
        """Whether there are no permissions to check, as with direct access to the store."""
        return self._decide is None

    def may(self, action: str, full_name: str) -> bool:
        """Return whether the action is allowed on an object, which need not exist."""
        return self._decide is None or self._decide(action, project_of(full_name), short_name(full_name)).allowed

    def may_in(self, action: str, project: str) -> bool:
        """Return whether the action is allowed on a project as a whole, or with `EVERYWHERE` on the cluster."""
        return self._decide is None or self._decide(action, project, "").allowed

    def denied_projects(self, action: str) -> frozenset[str]:
        """Return the existing projects in which the action is not allowed."""
        return frozenset(project for project in self._known_projects() if not self.may_in(action, project))

    def gained_actions(self, old_name: str, new_name: str) -> list[str]:
        """Return what the actor may do to a VM only after it has been renamed."""
        from plasmacloud.identity.decisions import NEEDED

        actions = (action for action in NEEDED if action.startswith(("vm.", "backup.")))
        return [action for action in actions if self.may(action, new_name) and not self.may(action, old_name)]

    def require(self, action: str, full_name: str) -> None:
        """Raise a `Problem` with status 403 unless the action is allowed on an object."""
        self._require(action, project_of(full_name), short_name(full_name))

    def require_in(self, action: str, project: str) -> None:
        """Raise a `Problem` with status 403 unless the action is allowed on a project as a whole."""
        self._require(action, project, "")

    def projects(self, action: str) -> frozenset[str] | None:
        """Return the projects in which the action is allowed, or None if that is every project, present or future."""
        if self._decide is None:
            return None
        known = {DEFAULT_PROJECT, *self._known_projects()}
        allowed = frozenset(project for project in known if self.may_in(action, project))
        return None if allowed == known and self.may_in(action, EVERYWHERE) else allowed

    def _require(self, action: str, project: str, name: str) -> None:
        note_check(action, project, name)
        if self._decide is not None and not (decision := self._decide(action, project, name)).allowed:
            raise Problem(FORBIDDEN, decision.why)


UNRESTRICTED: Final = Actor()
"""The actor for direct access to the store, and for servers without IAM."""
