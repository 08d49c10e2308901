"""The networks page: the topology, OVN's processes on each host, and the addresses of the VMs."""

import contextlib
from collections.abc import Iterator

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.health import HOST_COLUMNS, host_rows, judge_networks, remarks_on_resources
from plasmacloud.common.network_model.tables import Table, topology_tables
from plasmacloud.console.web import components, paging
from plasmacloud.console.web.forms.catalog import FORMS, actions, button
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.operations.health.verdict import Level
from plasmacloud.vmc.service.vm_devices import list_nics

_KINDS = ("network", "group", "router", "floating", "balancer")


def networks_page(scene: PageContext) -> Page:
    """Render the networks page, omitting empty tables."""
    state = scene.snapshot.networks
    vms = [vm for vm in scene.snapshot.inventory.vms.values() if vm.spec is not None and scene.selects(vm.name)]
    nics = sorted((nic.network, vm.name, nic.address or "–", nic.mac, nic.state) for vm in vms for nic in list_nics(vm))
    said = f"{len({nic[1] for nic in nics})} of {len(vms)} VMs are on a network"
    level, notes, panels = Level.PASS, list[str](), []
    with contextlib.suppress(NetworkError):  # the banner shows this error
        panels += [_resources(scene, kind, table) for kind, table in topology_tables(state).items()]
        notes += remarks_on_resources(state)
    if scene.sees_cluster:
        health = scene.hidden.redact(judge_networks(state))
        said = health.sentence.removeprefix("Networks: ") if state.hosts or notes or not health.safe else said
        notes = [*health.problems[1:], *health.remarks]
        level = Level.PASS if health.safe and not notes else Level.WARN if health.serving else Level.FAIL
        panels += [components.listing("OVN on the hosts", HOST_COLUMNS, scene.hidden.redact(host_rows(state)))]
    remarks = [el("p", components.check(each, holds=False), class_="why") for each in notes]
    return Page(
        title="Networks",
        at="/networks",
        said=said,
        top={
            "verdict": components.heading("Networks", components.status(level, said), remarks, _trials(scene)),
            "actions": actions(*(button(scene, f"{_words(kind)} create") for kind in _KINDS)),
            "described": el("div", [el("div", panel) for panel in panels if panel], class_="stack"),
            "tools": components.panel("NICs", paging.search_box(scene, "Search NICs")),
            "cards": paging.paged_table(
                scene,
                "NICs",
                ["network", "VM", "address", "MAC", "state"],
                nics,
                words=lambda nic: nic,
                row=lambda nic: [nic[0], components.link("vms", nic[1]), *nic[2:]],
                nothing="No VM is on a network yet. Create a network, and choose it when you create a VM.",
            ),
        },
    )


def _words(kind: str) -> str:
    return "network" if kind == "network" else f"network {kind}"


def _resources(scene: PageContext, kind: str, table: Table) -> Markup:
    commands = [command for verb in ("set", "delete") if (command := f"{_words(kind)} {verb}") in FORMS]
    created = scene.snapshot.networks.topology.of(kind)
    rows: list[list[Child]] = [
        [*row, actions(*(button(scene, command, name=row[0]) for command in commands if row[0] in created))]
        for row in table.rows
        if scene.selects(row[0])
    ]
    return components.listing(table.title, [*table.columns, components.ACTIONS], rows)


def _trials(scene: PageContext) -> Iterator[Markup]:
    for project in scene.snapshot.networks.trials:
        text = el("span", f"The last change in {project} blocks SSH. It is rolled back unless you confirm it.")
        offered = scene.may_in("network.change", project)
        buttons = [button(scene, f"network {verb}", project=project) for verb in ("confirm", "revert") if offered]
        yield el("p", text, buttons, class_="why")
