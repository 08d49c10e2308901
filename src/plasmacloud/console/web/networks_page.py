"""The networks page: the topology, OVN's processes on each host, and the addresses of the VMs."""

import contextlib

from plasmacloud.base.markup import Child, el
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.health import HOST_COLUMNS, host_rows, judge_networks
from plasmacloud.common.network_model.tables import topology_tables
from plasmacloud.console.web import components
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.operations.health.verdict import Level
from plasmacloud.vmc.model.network_names import ip_address, mac_address, requested_network
from plasmacloud.vmc.service.vm_state import state_of


def networks_page(scene: PageContext) -> Page:
    """Render the networks page, omitting empty tables."""
    inventory, state = scene.snapshot.inventory, scene.snapshot.networks
    nics = [(requested_network(vm.spec), vm, vm.spec) for vm in inventory.vms.values() if vm.spec is not None]
    nics = sorted((card for card in nics if card[0] != "none"), key=lambda card: (card[0], card[1].name))
    rows: list[list[Child]] = [
        [
            network,
            components.link("vms", vm.name),
            ip_address(spec) or "–",
            mac_address(spec.uuid),
            state_of(vm, inventory),
        ]
        for network, vm, spec in nics
    ]
    health = judge_networks(state)
    said = (
        health.sentence
        if state.hosts or not health.safe
        else f"{len(rows)} of {len(inventory.vms)} VMs are on a network"
    )
    remarks = health.problems[1:] + ["The last change is unconfirmed: run `plasma network confirm`."] * state.on_trial
    level = Level.PASS if health.safe else Level.WARN if health.serving else Level.FAIL
    panels = [components.listing("OVN on the hosts", HOST_COLUMNS, host_rows(state), "")] if state.hosts else []
    with contextlib.suppress(NetworkError):  # the banner already shows this error
        panels += [components.listing(*table, "") for table in topology_tables(state).values() if table.rows]
    nothing = ["A network is created when a VM first uses it: ", el("code", "plasma vm set NAME --network lan")]
    return Page(
        title="Networks",
        at="/networks",
        said=said,
        top={
            "verdict": components.banner(level, said, None, [el("p", each, class_="why") for each in remarks]),
            "described": el("div", [el("div", panel) for panel in panels], class_="stack"),
            "cards": components.listing("NICs", ["network", "VM", "address", "MAC", "state"], rows, nothing),
        },
    )
