"""Each invariant refuses the changes that it forbids, and a refusal reaches the operator."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.operations.health.conditions import find_conditions
from plasmacloud.operations.health.snapshot import SnapshotReader
from plasmacloud.vmc.controller import ownership, task
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.model.invariant_alerts import InvariantError, raise_alert
from plasmacloud.vmc.model.invariants import Grounds, Invariant, Violation, judge
from plasmacloud.vmc.model.records import COPIES, PREFIX, VMS, Departure, Owner, Phase, VmSpec, encode_record
from plasmacloud.vmc.model.site_roles import Role, SiteLink
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.service import promotion
from plasmacloud.vmc.storage.builtin.decisions.state import PoolView, ReplicaState
from plasmacloud.vmc.storage.builtin.decisions.steps import next_step
from plasmacloud.vmc.storage.builtin.server import server as builtin
from plasmacloud.vmc.storage.rbd import steps as rbd_steps
from plasmacloud.vmc.storage.rbd.server import RbdServer
from plasmacloud.vmc.storage.shared.disks import membership
from plasmacloud.vmc.storage.shared.disks.membership import (
    deleted,
    handed_to,
    with_joining,
    with_joining_in_sync,
    without,
)
from plasmacloud.vmc.storage.shared.disks.steps import DiskState, Vm
from support.memory_store import MemoryClient, asynchronous

SPEC = VmSpec(name="web", uuid="u", image="ticker")
DISK = Copies(vm="web", uuid="u", pool="default", epoch=5, term=3, server="a", replica="b", in_sync=True)
DISK = replace(DISK, holders=("a", "b", "c"), history=(("", 0), ("x", 5)))
JOINING, DIVERGED = with_joining(DISK, "c"), replace(DISK, diverged={"c": (("y", 4),)})
RUNNING = Owner(uuid="u", generation=3, phase=Phase.RUNNING, host="h1", incarnation="1")
MIGRATING = replace(RUNNING, phase=Phase.MIGRATING, next_host="h2", next_incarnation="1", next_generation=4)
ABORTED = replace(RUNNING, next_generation=4)
FENCING = replace(RUNNING, phase=Phase.FENCING, host="h2", generation=4)
STARTING = replace(FENCING, phase=Phase.STARTING)
PROOF, PAUSED = Export(uuid="u", generation=4, name="e"), Departure(uuid="u", generation=4, host="h1", complete=True)
PRIMARY = SiteLink(role=Role.PRIMARY, promotions=("p",), term="a", hosts=("1",))
STANDBY, DRAINING = replace(PRIMARY, role=Role.STANDBY, term="b"), replace(PRIMARY, role=Role.DRAINING)
HANDED_OVER = replace(PRIMARY, role=Role.STANDBY, promotions=("p", "a"), successor="b")


def verdict(before, after, **grounds):
    violation = judge("web", before, after, Grounds(**grounds))
    return violation and violation.invariant.value


@pytest.mark.parametrize(
    ("invariant", "before", "after"),
    [
        ("epoch-rises", DISK, replace(without(DISK, "b"), epoch=5)),
        ("epoch-rises", DISK, replace(handed_to(DISK, "b"), term=3)),
        ("primary-was-in-sync", JOINING, handed_to(JOINING, "c")),
        ("in-sync-after-resync", DISK, with_joining_in_sync(JOINING)),
        ("resync-spares-data", DISK, with_joining(DISK, "b")),
        ("resync-spares-data", DIVERGED, with_joining(DIVERGED, "c")),
        ("history-continues", DISK, replace(DISK, history=(("x", 4), ("y", 5)))),
        ("deleted-on-request", DISK, None),
        ("deleted-on-request", deleted(DISK), replace(DISK, epoch=9)),
        ("deleted-on-request", RUNNING, None),
        ("generation-rises", FENCING, RUNNING),
        ("generation-rises", ABORTED, RUNNING),
        ("generation-rises", ABORTED, MIGRATING),
        ("one-host-per-generation", RUNNING, replace(RUNNING, host="h2")),
        ("one-host-per-generation", RUNNING, replace(RUNNING, incarnation="2")),
        ("one-host-per-generation", ABORTED, FENCING),
        ("one-host-per-generation", MIGRATING, replace(FENCING, host="h3")),
        ("fenced-before-start", None, RUNNING),
        ("role-in-table", STANDBY, PRIMARY),
        ("promotions-remembered", PRIMARY, None),
        ("promotions-remembered", PRIMARY, replace(PRIMARY, promotions=("q",))),
    ],
)
def test_no_grounds_justify_these_changes(invariant, before, after):
    grounds = {"has_consent": True, "may_delete": True, "server": "a", "resynced": {"b", "c"}, "departure": PAUSED}
    assert verdict(before, after, **grounds) == invariant


@pytest.mark.parametrize(
    ("invariant", "before", "after", "grounds", "flaws"),
    [
        (
            "primary-was-in-sync",
            DISK,
            replace(handed_to(DISK, "c"), forced=True),
            {"has_consent": True},
            [{"has_consent": False}],
        ),
        (
            "primary-was-in-sync",
            DISK,
            handed_to(DISK, "c"),
            {"server": "c", "history": (("x", 6),)},
            [{"server": "b"}, {"history": (("x", 5),)}, {"history": (("y", 9),), "epoch": 9}, {"history": ()}],
        ),
        ("primary-was-in-sync", replace(DISK, before="c"), handed_to(DISK, "c"), {"server": "a"}, [{"server": "c"}]),
        (
            "in-sync-after-resync",
            JOINING,
            with_joining_in_sync(JOINING),
            {"server": "a", "resynced": {"c"}},
            [{"server": "c"}, {"resynced": {"b"}}],
        ),
        (
            "drained-before-standby",
            DRAINING,
            HANDED_OVER,
            {"peer": STANDBY, "drained": "a"},
            [{"drained": "earlier"}, {"peer": replace(STANDBY, role=Role.FENCED)}],
        ),
        (
            "takeover-on-request",
            STANDBY,
            replace(STANDBY, role=Role.PROMOTING),
            {"peer": HANDED_OVER},
            [{"peer": DRAINING}, {"peer": replace(HANDED_OVER, successor="earlier")}],
        ),
        (
            "cleared-by-evidence",
            PRIMARY,
            replace(PRIMARY, hosts=("2",)),
            {"peer": STANDBY},
            [{"peer": it} for it in (None, HANDED_OVER, replace(STANDBY, is_restored=True))],
        ),
        ("cleared-by-evidence", PRIMARY, replace(PRIMARY, role=Role.DETACHED), {"live": ["1"]}, [{"live": ["2"]}]),
        ("resync-spares-data", DIVERGED, DISK, {"server": "c"}, [{"server": "a"}]),
        ("deleted-on-request", DISK, deleted(DISK), {"may_delete": True}, [{"may_delete": False}]),
        (
            "fenced-before-start",
            FENCING,
            STARTING,
            {"export": PROOF},
            [{"export": replace(PROOF, **flaw)} for flaw in ({"generation": 3}, {"uuid": "v"}, {"name": ""})],
        ),
        (
            "paused-before-handover",
            MIGRATING,
            FENCING,
            {"departure": PAUSED},
            [{"departure": replace(PAUSED, **flaw)} for flaw in ({"generation": 3}, {"complete": False})],
        ),
    ],
)
def test_these_changes_need_their_grounds(invariant, before, after, grounds, flaws):
    assert verdict(before, after, **grounds) is None
    assert {verdict(before, after, **grounds | flaw) for flaw in flaws} == {invariant}


def test_the_design_note_lists_every_invariant():
    note = (Path(__file__).parents[2] / "docs/contributors/vm-storage.md").read_text()
    assert [each.value for each in Invariant if f"| `{each.value}` |" not in note] == []


async def alerts(client):
    view = {kv.key.decode(): kv for kv in await client.get(PREFIX, prefix=True)}
    conditions = find_conditions(SnapshotReader().read(view, None, 0))
    return [each.summary.split()[-1] for each in conditions if each.kind == "invariant"]


@asynchronous
async def test_a_repeated_violation_raises_one_alert_that_expires():
    client = MemoryClient()
    for _ in range(3):
        await raise_alert(client, Violation(Invariant.EPOCH_RISES, "web", ""))
    (stored,) = await client.get(PREFIX, prefix=True)
    assert (stored.version, bool(stored.lease), await alerts(client)) == (1, True, ["epoch-rises"])


@asynchronous
async def test_a_storage_server_refuses_a_takeover_by_the_wrong_replica(monkeypatch):
    monkeypatch.setattr(membership, "handed_to", lambda copies, _: handed_to(copies, "c"))
    monkeypatch.setattr(builtin, "RETRY_REFUSED_S", 0)
    vm, replica = Vm(name="web", spec=SPEC, owner=RUNNING, copies=DISK), ReplicaState(epoch=5, was_secondary=True)
    step = next_step(vm, DiskState(exists=True), replica, PoolView(name="b", pool="default", address="b:1"))
    server = object.__new__(builtin.PoolServer)
    server._client = client = MemoryClient()
    await server._execute(vm, None, step, 0.0)
    assert await alerts(client) == ["primary-was-in-sync"]


@asynchronous
async def test_a_ceph_server_refuses_to_delete_the_disk_of_a_running_vm():
    client, vm = MemoryClient(), Vm(name="web", spec=SPEC, owner=RUNNING, copies=DISK)
    with pytest.raises(InvariantError):
        await RbdServer(SimpleNamespace(client=client), None, None)._store(vm, rbd_steps.Commit(deleted(DISK)))
    assert await alerts(client) == ["deleted-on-request"]
    assert (await client.get(COPIES + SPEC.disk)).first is None


@asynchronous
async def test_a_promotion_that_does_not_mark_the_replica_as_forced_is_refused(monkeypatch):
    monkeypatch.setattr(promotion, "plan_promotion", lambda copies, *_, **__: ("c", handed_to(copies, "c")))
    client = MemoryClient()
    await client.put(VMS + "web", encode_record(SPEC))
    await client.put(COPIES + SPEC.disk, encode_record(DISK))
    with pytest.raises(InvariantError):
        await promotion.promote_replica(client, "web")
    assert await alerts(client) == ["primary-was-in-sync"]
    assert (await client.get(COPIES + SPEC.disk)).first.version == 1


@asynchronous
async def test_the_controller_refuses_one_vm_and_fails_the_others_over(monkeypatch):
    cluster, client, pending = Cluster(), MemoryClient(), task._Alerts()
    for name in ("web", "db"):
        cluster.launch(name, prefer_hosts=("h2",))
    cluster.settle()
    monkeypatch.setattr(ownership, "_free_generation", lambda vm: 1 if vm.name == "web" else 2)
    cluster.controller = Controller("h1", on_violation=pending.add)
    cluster.lose("h2")
    cluster.settle(after_s=1.0)
    assert cluster.owner("web").host == "h2"
    assert (cluster.owner("db").generation, cluster.owner("db").phase) == (2, Phase.RUNNING)
    publisher = asyncio.create_task(pending.publish(client))
    while not (raised := await alerts(client)):
        await asyncio.sleep(0)
    publisher.cancel()
    assert raised == ["one-host-per-generation"]
