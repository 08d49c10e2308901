"""The identity page: users, roles, API tokens and policies."""

import time
from typing import Final

from plasmacloud.base.markup import Child, el
from plasmacloud.common.authorization.decisions import roles_of
from plasmacloud.common.authorization.directory import Directory
from plasmacloud.common.authorization.records import EVERYWHERE, User
from plasmacloud.console.web import components
from plasmacloud.console.web.layout import Page
from plasmacloud.operations.health.verdict import Level

IDENTITY: Final = "/identity"


def identity_page(directory: Directory | None) -> Page:
    """Render the identity page. ``directory`` is None if the console runs without IAM."""
    if directory is None:
        said = "This console does not require sign-in"
        how = ["To enable IAM, run ", el("code", "plasma iam init NAME"), " and restart with ", el("code", "--iam")]
        return Page(
            title="Identity",
            at=IDENTITY,
            said=said,
            top={"verdict": components.banner(Level.WARN, said, None, el("p", how))},
        )
    administrators = directory.administrators()
    said = f"{len(administrators)} of {len(directory.users)} users are administrators"
    tokens = [
        [
            each.user,
            each.description or each.id,
            time.strftime("%F", time.gmtime(each.expires_s)) if each.expires_s else "never",
        ]
        for each in directory.api_tokens.values()
    ]
    policies: list[list[Child]] = [[each.name, el("code", each.text)] for each in directory.policies.values()]
    users = [_user(directory, user) for user in directory.users.values()]
    return Page(
        title="Identity",
        at=IDENTITY,
        said=said,
        top={
            "verdict": components.banner(Level.PASS if administrators else Level.WARN, said, None),
            "users": components.listing("Users", ["user", "type", "roles", "groups"], users, "No users."),
        },
        columns=(
            {"tokens": components.listing("API tokens", ["user", "purpose", "expires"], tokens, "No API tokens.")},
            {"policies": components.listing("Policies", ["name", "text"], policies, "None: only roles apply.")},
        ),
    )


def _user(directory: Directory, user: User) -> list[str]:
    roles = (
        f"{role} of {'everything' if where == EVERYWHERE else where}"
        for where, role in roles_of(directory, user.name).items()
    )
    kind = "disabled" if user.disabled else "machine" if user.machine else "person"
    return [user.name, kind, ", ".join(roles) or "–", ", ".join(directory.groups_of(user.name)) or "–"]
