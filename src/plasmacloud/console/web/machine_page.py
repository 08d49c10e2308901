"""The page of a machine that runs no VMs, such as one that only stores disks, and the list of those machines."""

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.console.web import components
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.machine_panels import (
    drives_panel,
    machine_facts,
    machine_names,
    machine_state,
    roles_of,
    roles_panel,
)
from plasmacloud.console.web.page_context import PageContext


def machine_page(scene: PageContext, name: str) -> Page | None:
    """Render a machine's roles and drives, or return None if there is no such machine."""
    if name not in machine_names(scene):
        return None
    level, said = machine_state(scene, name)
    advice = tuple(each for each in scene.overview.advice if each.subject == name)
    return Page(
        title=f"{level.sign} {name}",
        at="/hosts",
        said=f"{name}: {said}",
        top={
            "verdict": components.heading(name, [components.status(level, said), "This machine runs no VMs."]),
            "facts": machine_facts(scene, name),
            "conditions": components.panel("Problems", components.advice_list(scene, advice, "")),
            "machine": el(
                "div", (el("section", panel(scene, name)) for panel in (roles_panel, drives_panel)), class_="pair"
            ),
        },
    )


def other_machines(scene: PageContext) -> Markup:
    """Render the machines that are not hosts."""
    rows: list[list[Child]] = [
        [
            components.link("hosts", name),
            components.status(*machine_state(scene, name)),
            ", ".join(roles_of(scene, name)),
        ]
        for name in machine_names(scene)
        if name not in scene.snapshot.inventory.hosts
    ]
    return components.listing("Machines without VMs", ["machine", "state", "roles"], rows)
