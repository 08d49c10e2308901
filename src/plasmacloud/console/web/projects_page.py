"""The projects page: what each project uses, its quota, and who has a role in it."""

from plasmacloud.base.markup import Child, Markup, join
from plasmacloud.common.authorization.records import DEFAULT_PROJECT, EVERYWHERE
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext


def projects_page(scene: PageContext) -> Page:
    projects = [name for name in scene.projects("vm.read") if scene.project in ("", name)]
    rows: list[list[Child]] = [
        [name, actions(button(scene, "iam project delete", name=name) if name != DEFAULT_PROJECT else None)]
        for name in projects
    ]
    create = button(scene, "iam project put") if scene.directory is not None else None
    return Page(
        title="Projects",
        at="/projects",
        top={
            "verdict": components.heading("Projects", components.counted(len(projects), "project")),
            "tools": actions(create),
            "quotas": components.table(["project", components.ACTIONS], rows, label="Usage and quotas"),
            "roles": _roles(scene),
        },
    )


def _roles(scene: PageContext) -> Markup:
    """Render the role bindings of the projects in which the user may read or grant them."""
    if scene.directory is None:
        return join(None)
    places = [EVERYWHERE, *(name for name in scene.projects("vm.read") if scene.project in ("", name))]
    shown = {name for name in places if scene.may_in("iam.read", EVERYWHERE) or scene.may_in("iam.bind", name)}
    rows: list[list[Child]] = [
        [
            each.subject,
            each.role,
            "the whole cluster" if each.project == EVERYWHERE else each.project,
            actions(button(scene, "iam unbind", subject=each.subject, project=each.project)),
        ]
        for each in scene.directory.bindings.values()
        if each.project in shown
    ]
    if not shown:
        return join(None)
    table = components.listing("Roles", ["user or group", "role", "project", components.ACTIONS], rows, "No roles.")
    return join([table, actions(button(scene, "iam bind", scope=scene.project))])
