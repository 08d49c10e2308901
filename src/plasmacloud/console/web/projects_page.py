"""The projects page: what each project uses, its quota, and who has a role in it."""

from typing import Final

from plasmacloud.base.markup import Child, Markup, el, join
from plasmacloud.console.web import components, paging
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.project_limits import ProjectError, limits_in
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE
from plasmacloud.vmc.model.quotas import format_amount, usage_of

_QUOTAS: Final = {
    "vms": "VMs",
    "cpus": "vCPUs",
    "memory_mib": "memory",
    "disk_bytes": "disks and images",
    "snapshot_bytes": "snapshots",
    "bucket_bytes": "buckets",
    "backup_bytes": "requested backups",
}


def projects_page(scene: PageContext) -> Page:
    """Render the projects whose quotas the user may read."""
    projects = [name for name in scene.projects("quota.read") if scene.project in ("", name)]
    create = button(scene, "iam project create") if scene.directory is not None else None
    return Page(
        title="Projects",
        at="/projects",
        assets=("fetched_cells.js",),
        top={
            "verdict": components.heading("Projects", "The usage and the quota of each project."),
            "tools": el("div", paging.search_box(scene, "Search projects"), actions(create), class_="tools"),
            "quotas": paging.paged_table(
                scene,
                "Usage and quotas",
                ["project", *_QUOTAS.values(), components.ACTIONS],
                projects,
                words=lambda name: [name],
                row=lambda name: _row(scene, name),
                nothing="You may not read the quota of any project.",
            ),
            "roles": _roles(scene),
        },
    )


def _row(scene: PageContext, project: str) -> list[Child]:
    try:
        limits = limits_in(scene.view, project)
    except ProjectError as error:
        return [project, str(error)]
    usage = usage_of(project, scene.snapshot.inventory, scene.snapshot.disks.copies, scene.view)
    delete = button(scene, "iam project delete", name=project) if project != DEFAULT_PROJECT else None
    amounts = [_amount(project, field, getattr(usage, field), getattr(limits, field)) for field in _QUOTAS]
    return [project, *amounts, actions(button(scene, "quota set", name=project), delete)]


def _amount(project: str, field: str, used: int | None, quota: int | None) -> Child:
    if used is None:  # Only the API knows it.
        suffix = "" if quota is None else f" of {format_amount(field, quota)}"
        cell = {"data_name": project, "data_field": field, "data_suffix": suffix, "data_limit": quota}
        return el("span", f"…{suffix}", data_fetch="/v1/quotas", **cell)
    if quota is None:
        return format_amount(field, used)
    text = f"{format_amount(field, used)} of {format_amount(field, quota)}"
    return el("b", f"! {text}", class_="warn") if used >= quota else text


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
