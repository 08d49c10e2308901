"""A cluster in memory with two projects and several users, as the console shows it to each of them."""

import msgspec
from stories import Story

from plasmacloud.backup.catalog.registry import PLACES, Destination
from plasmacloud.backup.records import REPORTS, Report
from plasmacloud.common.network_model.records import TOPOLOGY
from plasmacloud.common.network_model.topology import (
    FloatingAddress,
    LoadBalancer,
    Network,
    Router,
    SecurityGroup,
    Topology,
)
from plasmacloud.console.web.page_context import PageContext, TimedEvent
from plasmacloud.console.web.visible_context import visible_context
from plasmacloud.identity import records as iam
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.directory import Directory, read_directory
from plasmacloud.identity.project_limits import LIMITS, ProjectLimits
from plasmacloud.operations.health.overview import build_overview
from plasmacloud.vmc.model.snapshots import Snapshot

ROLES = {
    "root": ("*", "admin"),
    "auditor": ("*", "viewer"),
    "owner": ("shop", "admin"),
    "oncall": ("shop", "operator"),
    "guest": ("shop", "viewer"),
    "wall": ("default", "viewer"),
    "rival-user": ("rival", "admin"),
}
DIRECTORY = read_directory(
    {
        key: msgspec.json.encode(record)
        for key, record in {
            **{iam.USERS + name: iam.User(name=name, epoch="1") for name in ROLES},
            iam.GROUPS + "shop": iam.Group(name="shop", members=("guest",)),
            **{iam.PROJECTS + name: iam.Project(name=name) for name in ("default", "shop", "rival")},
            **{
                f"{iam.BINDINGS}{project}/{name}": iam.Binding(project=project, subject=name, role=iam.Role(role))
                for name, (project, role) in ROLES.items()
            },
        }.items()
    }
)


def two_projects() -> Story:
    """Every name that belongs to the project ``rival`` contains that word. Its second VM does not fit on any host."""
    story = Story()
    story.run(**{"web@shop": 2, "db@shop": 4, "vault@rival": 20, "huge@rival": 99})
    for name in ("shop", "rival"):
        story.cluster.put(iam.PROJECTS + name, iam.Project(name=name))
        story.cluster.put(LIMITS + name, ProjectLimits(vms=7))
    story.serve_disks("s1", "s2")
    topology = Topology(
        network={"lan@shop": Network("10.7.0.0/24"), "lan@rival": Network("10.8.0.0/24")},
        group={"web@shop": SecurityGroup(("web@shop",), ("tcp/80", "icmp")), "db@rival": SecurityGroup()},
        router={"web@shop": Router(("lan@shop",), "192.0.2.2/24")},
        floating={"web@shop": FloatingAddress("192.0.2.3", "web@shop")},
        balancer={"web@shop": LoadBalancer("192.0.2.4", 80)},
    )
    story.cluster.put(PLACES + "0", Destination(name="", place="/mnt/nas"))
    story.cluster.put(TOPOLOGY, topology)
    story.cluster.put(REPORTS + "h1", Report(machine="h1", folder="/rival", others={"vms/vault@rival": 1}))
    for name, vm in story.snapshot().inventory.vms.items():
        assert vm.spec is not None
        disk = {"uuid": vm.spec.uuid, "disk": f"{name}-00000000", "pool": "default", "taker": "s1"}
        snapshot = Snapshot(id="0" * 16, name=f"of-{name.replace('@', '-')}", sizes={"": 1}, **disk)
        story.cluster.put(snapshot.key, snapshot)
    return story


def seen_by(story: Story, user: str, directory: Directory = DIRECTORY, **changes: object) -> PageContext:
    snapshot = story.snapshot()
    events = tuple(TimedEvent(at_ns=0, kind="vm", name=name, what="started") for name in snapshot.inventory.vms)
    view = story.cluster.store.view
    whole = PageContext(
        snapshot=snapshot, overview=build_overview(snapshot), events=events, view=view, backup_destinations=("default",)
    )
    scene = visible_context(whole, Actor.of(user, lambda: directory), directory)
    return msgspec.structs.replace(scene, **changes)
