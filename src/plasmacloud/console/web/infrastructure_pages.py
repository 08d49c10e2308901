"""The Storage and Store pages: VM disks, and the control plane's key-value store."""

from plasmacloud.base.markup import Child, el
from plasmacloud.base.units import format_size
from plasmacloud.console.web import components, paging, viewers
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.machine_panels import all_drives_panel
from plasmacloud.console.web.overview_page import pool_table, store_table
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.operations.health.verdict import Level
from plasmacloud.vmc.model.scrubs import describe_scrub
from plasmacloud.vmc.service.space_outlook import space_of
from plasmacloud.vmc.storage.shared.disks.placement import Placement


def storage_page(scene: PageContext) -> Page:
    """Render pools, storage servers and disks, unreplicated disks first."""
    disks = scene.snapshot.disks
    found = sorted(disks.copies.values(), key=lambda copies: (disks.is_safe(copies), paging.natural_key(copies.vm)))
    safe = sum(map(disks.is_safe, found))
    said = f"{safe} of {len(found)} disks have {'at least ' * any(each.others for each in found)}two copies"
    said += ", or two servers" * any(server.stands_in_for for server in disks.servers.values())
    placement = Placement(scene.snapshot.inventory, disks)
    full = [pool for pool in scene.snapshot.inventory.pools if disks.is_full(pool)]
    said += "".join(f"; the pool {pool} is full" for pool in full)
    healthy = safe == len(found) and not full and not any(server.problem for server in disks.servers.values())
    if any(server.scrub and server.scrub.damage for server in disks.servers.values()):
        said, healthy = f"{said}; some data is damaged", False
    if silent := [it.host or it.name for it in disks.listed if placement.state_of(it) in ("offline", "unreachable")]:
        said, healthy = f"{said}; no answer from {', '.join(silent)}", False
    servers: list[list[Child]] = [
        [
            name,
            server.pool,
            server.host,
            components.size(space_of(placement, [server]).used_bytes >> 20),
            components.size(server.free_bytes >> 20),
            components.size(placement.loads(server.pool).promised[name] >> 20),
            components.check(state := scene.hidden.redact(placement.state_of(server)), holds=state == "ok"),
            "" if server.stands_in_for else describe_scrub(server.scrub),
        ]
        for name, server in sorted(disks.servers.items())
    ]
    offline = components.status(Level.FAIL, "offline")
    servers += [[name, it.pool, it.host, "–", "–", "–", offline, ""] for name, it in sorted(disks.offline.items())]
    return Page(
        title="Storage",
        at="/storage",
        assets=viewers.ASSETS,
        said=said,
        top={
            "verdict": components.heading("Storage", components.status(Level.PASS if healthy else Level.WARN, said)),
            **viewers.pool_parts(scene),
            "pools": components.panel("Pools", pool_table(scene.snapshot)),
            "servers": components.listing(
                "Servers",
                ["server", "pool", "host", "used", "free", "provisioned", "state", "scrub"],
                scene.hidden.redact(servers),
                "No server is online.",
            ),
            "drives": all_drives_panel(scene),
            "tools": components.panel("Disks", paging.search_box(scene, "Search disks")),
            "disks": paging.paged_table(
                scene,
                "Disks",
                ["VM", "pool", "size", "replicas"],
                [each for each in found if scene.selects(each.vm)],
                words=lambda each: (each.vm, each.pool, disks.say(each)),
                row=lambda each: [
                    components.link("vms", each.vm),
                    each.pool,
                    format_size(each.total_bytes),
                    components.check(disks.say(each), holds=disks.is_safe(each)),
                ],
                nothing="No disks yet. A VM's disk is created at its first start.",
            ),
        },
    )


def store_page(scene: PageContext) -> Page:
    """Render the store's members and backups."""
    store = scene.snapshot.store
    level, said = Level.WARN, "The store does not report the health of its members"
    members = []
    if store is not None:
        level = Level.PASS if store.is_redundant else Level.FAIL if store.obstacle() else Level.WARN
        said = f"{len(store.members) - len(store.silent)} of {len(store.members)} members are online"
        said += "".join(f"; the store {problem}" for problem in store.alarms.values())
        said += "".join(f"; {name} and {peer} do not reach each other" for name, peer in store.broken_links)
        for member in store.members:
            role = "leader" if member.name == store.leader else "follower"
            members.append(
                [member.name, components.state("ready", role) if member.answers else components.state("unreachable")]
            )
    backups: list[list[Child]] = [
        [
            each.machine,
            each.folder,
            components.moment(each.proven_ns) if each.proven_ns else "never",
            each.problem,
        ]
        for each in scene.snapshot.backups
        if each.machine
    ]
    nothing = ["None yet: ", el("code", "plasma backup run FOLDER")]
    return Page(
        title="Control plane",
        at="/store",
        said=said,
        top={
            "verdict": components.heading("Control plane", components.status(level, said)),
            "backups": components.listing("Backups", ["machine", "target", "verified", "problem"], backups, nothing),
        },
        columns=(
            {"members": components.listing("Members", [], members, el("code", "etcdctl endpoint health --cluster"))},
            {"store": components.panel("Quorum", store_table(store))},
        ),
    )
