"""The identity pages: users, groups and policies for administrators, and each user's own API tokens."""

from collections.abc import Iterable

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import counted
from plasmacloud.console.web import components, paging
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.decisions import roles_of
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import EVERYWHERE, ApiToken, User
from plasmacloud.operations.health.verdict import Level


def identity_page(scene: PageContext) -> Page:
    """Render all users, groups, API tokens and policies."""
    directory = scene.directory
    if directory is None:
        said = "This console does not require sign-in"
        how = ["To enable IAM, run ", el("code", "plasma iam init NAME"), " and restart with ", el("code", "--iam")]
        top = {"verdict": components.heading("Users", components.status(Level.WARN, said), el("p", how))}
        return Page(title="Users", at="/identity", said=said, top=top)
    users, administrators = list(directory.users.values()), len(directory.administrators())
    said = f"{counted(len(users), 'user')}, {counted(administrators, 'administrator')}"
    groups: list[list[Child]] = [
        [
            each.name,
            ", ".join(each.members) or "–",
            actions(
                button(scene, "iam group set", name=each.name),
                button(scene, "iam group delete", name=each.name),
            ),
        ]
        for each in directory.groups.values()
    ]
    policies: list[list[Child]] = [[each.name, el("code", each.text)] for each in directory.policies.values()]
    create = actions(button(scene, "iam user create"), button(scene, "iam group create"))
    return Page(
        title="Users",
        at="/identity",
        said=said,
        assets=("fetched_cells.js",),
        top={
            "verdict": components.heading("Users", said),
            "tools": el("div", paging.search_box(scene, "Search users"), create, class_="tools"),
            "users": paging.paged_table(
                scene,
                "Users",
                ["user", "type", "roles", "groups", "second factor", components.ACTIONS],
                users,
                words=lambda user: _describe(directory, user),
                row=lambda user: [*_describe(directory, user), _second_factor(user), _user_actions(scene, user)],
                nothing="No users.",
            ),
            "tokens": components.panel("API tokens of all users", _tokens(scene, directory.api_tokens.values())),
        },
        columns=(
            {"groups": components.listing("Groups", ["group", "members", components.ACTIONS], groups)},
            {"policies": components.listing("Policies", ["name", "text"], policies)},
        ),
    )


def tokens_page(scene: PageContext) -> Page:
    """Render the user's own API tokens."""
    tokens = scene.directory.api_tokens.values() if scene.directory is not None else ()
    own = [each for each in tokens if each.user == scene.actor.name]
    return Page(
        title="API tokens",
        at="/tokens",
        top={
            "verdict": components.heading("Your API tokens", "Programs use a token instead of your password."),
            "tools": actions(button(scene, "token create")),
            "tokens": _tokens(scene, own) or el("p", "You have no API tokens.", class_="soft empty"),
        },
    )


def _tokens(scene: PageContext, tokens: Iterable[ApiToken]) -> Markup:
    manages = scene.may_in("iam.change", EVERYWHERE)
    rows: list[list[Child]] = [
        [
            each.id,
            each.user,
            each.description or "–",
            components.moment(int(each.expires_s * 1e9)) if each.expires_s else "never",
            actions(button(scene, "token delete", id=each.id) if manages or each.user == scene.actor.name else None),
        ]
        for each in tokens
    ]
    head = ["token", "user", "purpose", "expires", components.ACTIONS]
    return components.table(head, rows, label="API tokens") if rows else Markup()


def _describe(directory: Directory, user: User) -> list[str]:
    roles = (
        f"{role} of {'everything' if where == EVERYWHERE else where}"
        for where, role in roles_of(directory, user.name).items()
    )
    kind = "disabled" if user.disabled else "service account" if user.machine else "person"
    return [user.name, kind, ", ".join(roles) or "–", ", ".join(directory.groups_of(user.name)) or "–"]


def _second_factor(user: User) -> Child:
    """Render a cell that the browser fills in, because only the identity service can read the second factors."""
    if user.machine or user.without_password:
        return "–"
    return el("span", "…", data_fetch="/second-factors", data_name=user.name)


def _user_actions(scene: PageContext, user: User) -> Markup:
    name = user.name
    has_password = not user.machine and name != scene.actor.name  # Users change their own on the account page.
    return actions(
        button(scene, "iam bind", subject=name),
        button(scene, "iam user passwd", name=name) if has_password else None,
        button(scene, "iam totp reset", name=name) if has_password else None,
        button(scene, "iam user enable" if user.disabled else "iam user disable", name=name),
        button(scene, "iam user delete", name=name),
    )
