"""Chooses the project of a new bucket, because S3 has no parameter for it. No I/O."""

from collections.abc import Sequence

from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import DEFAULT_PROJECT, Role


def choose_project(directory: Directory, user: str, bucket: str, allowed: Sequence[str]) -> str | None:
    """Return one of the ``allowed`` projects, or None if the choice is ambiguous.

    A project's administrator can grant a role to anyone, unasked. Such a role must neither redirect nor block the
    buckets of a user who already has a project, so it counts only for names that begin with that project.
    """

    def delegated_s(project: str) -> float:
        return min((it.delegated_s for it in directory.bindings_of(user, project) if it.role is Role.ADMIN), default=0)

    earliest_s = min(map(delegated_s, allowed), default=0)
    homes = [project for project in allowed if delegated_s(project) == earliest_s]
    if DEFAULT_PROJECT in homes:
        return DEFAULT_PROJECT
    for projects in (homes, allowed):
        if named := [project for project in projects if bucket.startswith(f"{project}-")]:
            return max(named, key=len)
    return homes[0] if len(homes) == 1 else None
