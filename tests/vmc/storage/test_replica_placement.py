"""Replica placement: where new and missing replicas go, which disk moves, and what a rebalance does."""

import asyncio
from collections import Counter
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from placed_pool import GIB, Pool

from plasmacloud.base.files.free_space import FREE_SHARES, Space
from plasmacloud.operations.health.advice import advise
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.model.drives import DriveStatus, FileSystemUsage
from plasmacloud.vmc.model.migration_settings import AutoRepair
from plasmacloud.vmc.model.replica_status import Rebalance
from plasmacloud.vmc.model.snapshots import new_snapshot_id, snapshot_image
from plasmacloud.vmc.model.storage_records import ResyncProgress
from plasmacloud.vmc.service.pool_capacity import PoolFull, judge_capacity
from plasmacloud.vmc.service.space_outlook import rebuild_outlook, space_of
from plasmacloud.vmc.storage.builtin.drives.usage import growth_per_day, with_sample
from plasmacloud.vmc.storage.builtin.server import rebalancer
from plasmacloud.vmc.storage.shared.disks.copy_schedule import TURN_S, MoveQueue, RepairQueue, repair_time_s
from plasmacloud.vmc.storage.shared.disks.placement_rebalance import plan_rebalance, plan_relief, plan_share


def test_disks_created_together_are_spread_over_equal_servers():
    pool = Pool()
    for number in range(6):
        pool.vm(f"v{number}")
    chosen = [pool.best(name) for name in pool.vms]
    assert Counter("".join(chosen)) == {"a": 4, "b": 4, "c": 4}
    assert Counter(each[0] for each in chosen) == {"a": 2, "b": 2, "c": 2}


def test_a_new_disk_is_created_on_the_host_of_its_vm_if_the_image_is_there():
    pool = Pool()
    pool.vm("v", host="hc")
    assert pool.best("v")[0] == "c"
    pool.server("c", images=())
    assert pool.best("v") == "ac"


def test_a_clone_is_created_on_a_replica_of_the_original():
    pool = Pool()
    pool.vm("original", on="ab")
    pool.vm("clone", host="hc", image=snapshot_image(new_snapshot_id("original"), ""))
    assert pool.best("clone")[0] in "ab"
    pool.copies.clear()
    assert pool.best("clone")[0] == "c"


def test_a_disk_whose_image_no_server_has_goes_to_the_server_that_advertises_the_pool():
    pool = Pool("")
    for name in "abc":
        pool.server(name, images=())
    pool.vm("v", host="hc")
    assert pool.best("v")[0] == "a"


def test_full_and_failing_servers_are_skipped_but_keep_what_they_hold():
    pool = Pool("abcd")
    pool.server("a", full=True)
    pool.server("b", problem="I/O error")
    pool.vm("new", host="ha")
    pool.vm("old", on="ac")
    assert sorted(pool.now.order("new")) == ["c", "d"]
    assert pool.now.order("old") == ("a", "c", "d")
    assert not pool.turns()


def test_a_repair_prefers_an_old_replica_and_then_free_space():
    pool = Pool("abcd")
    pool.server("b", free_bytes=10 * GIB)
    pool.server("c", free_bytes=50 * GIB)
    pool.vm("v", on="a")
    assert pool.now.order("v") == ("a", "d", "c", "b")
    pool.copies["v-v"] = replace(pool.copies["v-v"], holders=("a", "b"))
    assert pool.best("v") == "ab"


def test_replicas_on_one_machine_are_separated_only_when_there_is_another_machine():
    pool = Pool("a")
    pool.server("b", host="ha")
    pool.vm("new")
    pool.vm("old", on="ab")
    assert (pool.best("new"), pool.settle()) == ("a", 0)
    assert not pool.now.places.is_safe(pool.copies["old-old"])
    pool.server("c")
    pool.settle()
    assert pool.copies["old-old"].complete == ("a", "c")


def test_a_drain_copies_between_different_pairs_at_once_and_keeps_the_replica_count():
    pool = Pool()
    pool.vm("v", on="ab")
    pool.vm("w", on="ba")
    pool.drain("ha")
    pool.put("w", "ba", joining="c")
    assert pool.turns() == {"v-v", "w-w"}
    pool.settle()
    assert [copies.complete for copies in pool.copies.values()] == [("b", "c"), ("b", "c")]


@pytest.mark.parametrize("begins", [True, False])
def test_an_important_vm_moves_first_but_its_failure_does_not_block_the_others(begins):
    pool, queue = Pool(), MoveQueue("default")
    pool.vm("v", on="ab")
    pool.vm("w", on="ab", priority=1)
    pool.drain("ha")
    assert queue.turns(pool.now, 1) == queue.turns(pool.now, 2) == {"w-w"}
    if begins:
        pool.put("w", "ab", joining="c")
        assert queue.turns(pool.now, 3) == {"w-w"}
        pool.put("w", "ab")
    assert queue.turns(pool.now, 4 if begins else 1 + TURN_S) == {"v-v"}
    assert queue.turns(pool.now, 3 * TURN_S) == {"w-w"}


def test_a_repair_delays_only_the_moves_of_its_own_servers():
    pool = Pool("abcde")
    pool.vm("v", on="ab", host="hc", local_disk=True)
    pool.vm("w")
    pool.put("w", "d", joining="e")
    assert pool.turns() == {"v-v"}


def test_repairs_are_limited_and_an_important_one_never_waits_for_the_others():
    pool, queue = Pool(), RepairQueue()
    for name in "0123456789x":
        pool.vm(name, on="a")
    *ordinary, important = pool.copies.values()
    assert [queue.admits(each, 0, 1) for each in ordinary] == [True] * 8 + [False] * 2
    queue.withdraw("0-0")
    assert queue.admits(ordinary[8], 0, 1)
    assert queue.admits(important, 1, 1)
    assert sum(queue.admits(each, 0, 1) for each in ordinary) == 2
    assert queue.admits(replace(ordinary[9], replica="b"), 0, 1), "a running repair continues"
    assert sum(queue.admits(each, 0, 1 + TURN_S) for each in ordinary) == 8


def test_the_time_until_redundancy_includes_the_disks_that_wait():
    pool = Pool()
    pool.vm("v")
    pool.put("v", "a", joining="b")
    pool.vm("w", on="a")
    assert repair_time_s(pool.now, pool.copies.values()) is None
    usage = FileSystemUsage(
        mount="/", total_bytes=100 * GIB, free_bytes=90 * GIB, margins=(0, 0, 0, 0), replicas={"w-w": 9 * GIB}
    )
    resync = ResyncProgress(to="b", done_bytes=GIB, total_bytes=2 * GIB, left_s=60)
    pool.server("a", file_systems=(usage,), resyncs={"v-v": resync})
    assert repair_time_s(pool.now, pool.copies.values()) == 600


def test_a_drained_server_keeps_a_secondary_if_nothing_can_replace_it():
    pool = Pool("ab")
    pool.vm("v", on="ab")
    pool.drain("ha")
    pool.settle()
    assert pool.copies["v-v"].complete == ("b", "a")


def test_a_local_disk_follows_its_vm_after_repairs_have_finished():
    pool = Pool()
    pool.vm("v", on="ab", host="hc", local_disk=True)
    pool.vm("w")
    pool.put("w", "a", joining="b")
    assert not pool.turns()
    pool.put("w", "ab")
    pool.settle()
    assert pool.copies["v-v"].complete == ("c", "b")


def test_a_local_disk_stays_while_its_vm_waits_to_return_to_a_rebooted_host():
    pool = Pool()
    pool.vm("v", on="ab", host="hc", local_disk=True)
    pool.vms["v"] = replace(pool.vms["v"], owner=replace(pool.vms["v"].owner, returns_to="ha"))
    assert pool.settle() == 0


def test_no_replica_is_dropped_while_the_pool_record_is_missing():
    pool = Pool(replicas=3)
    pool.vm("v", on="abc")
    pool.pools = {}
    assert (pool.now.wanted("v"), pool.turns()) == (3, set())


def test_a_rebalance_gives_a_new_server_its_share():
    pool = Pool()
    for number in range(6):
        pool.vm(f"v{number}", on="ab")
    assert pool.settle() == 0
    pool.rebalances = {"default": Rebalance(pool="default", moves=plan_rebalance(pool.now, "default"))}
    pool.settle()
    assert pool.counts() == [4, 4, 4]
    assert not pool.now.pending_moves("default")
    assert not plan_rebalance(pool.now, "default")


@settings(max_examples=150, deadline=None)
@given(st.data())
def test_moves_always_end_with_enough_replicas_on_separate_machines(data):
    pool, hosts = Pool(""), st.sampled_from(["h1", "h2", "h3", "h4"])
    for name in "abcde":
        total = data.draw(st.sampled_from([100, 400])) * GIB
        pool.server(name, host=data.draw(hosts), full=data.draw(st.booleans()), total_bytes=total)
    for name in "uvw":
        count = data.draw(st.integers(1, 3))
        on = "".join(data.draw(st.permutations("abcde"))[:count])
        pool.vm(name, on=on, host=data.draw(hosts), local_disk=data.draw(st.booleans()), replicas=count)
    for host in data.draw(st.sets(hosts, max_size=2)):
        pool.drain(host)
    if data.draw(st.booleans()):
        pool.rebalances = {"default": Rebalance(pool="default", moves=plan_rebalance(pool.now, "default"))}

    def machines():
        return [len({pool.servers[name].host for name in copies.complete}) for copies in pool.copies.values()]

    before = machines()
    pool.settle()
    assert all(now >= then for now, then in zip(machines(), before, strict=True))
    assert all(len(copies.complete) == pool.now.wanted(copies.vm) for copies in pool.copies.values())


def test_a_new_disk_has_a_local_primary_and_a_replica_in_the_other_zone():
    pool = Pool("abc", zones="xxy")
    for number in range(4):
        pool.vm(f"v{number}", host="hb")
    assert {pool.best(name) for name in pool.vms} == {"bc"}


def test_a_disk_is_repaired_within_its_zone_and_spread_again_when_the_other_returns():
    pool = Pool("abc", zones="xxy")
    pool.vm("v", on="a")
    del pool.servers["c"]
    assert pool.best("v") == "ab"
    pool.put("v", "ab")
    assert pool.settle() == 0
    pool.server("c", free_bytes=GIB // 2)
    assert pool.settle() == 0, "a server without enough space is not filled for the sake of zones"
    pool.server("c")
    pool.settle()
    assert pool.now.copies_of("v").complete == ("a", "c")
    pool.drain("hc")
    pool.settle()
    assert pool.now.copies_of("v").complete == ("a", "b")


@settings(max_examples=30, deadline=None)
@given(st.text("xyz", min_size=5, max_size=5), st.integers(2, 3), st.lists(st.permutations("abcde"), max_size=5))
def test_moves_end_with_all_disks_spread_and_a_rebalance_keeps_them_so(zones, replicas, disks):
    pool = Pool("abcde", replicas, zones)
    for number, servers in enumerate(disks):
        pool.vm(f"v{number}", on="".join(servers[:replicas]))
    for _ in range(2):
        pool.settle()
        assert not pool.now.pending_moves("default")
        for copies in pool.copies.values():
            assert len(set(map(pool.now.zone_of, copies.complete))) == min(replicas, len(set(zones)))
        pool.rebalances["default"] = Rebalance(pool="default", moves=plan_rebalance(pool.now, "default"))


def with_ssd(pool, names, **changes):
    home = DriveStatus(path="/pool", free_bytes=90 * GIB, total_bytes=90 * GIB)
    ssd = DriveStatus(path="/ssd", drive_class="ssd", free_bytes=10 * GIB, total_bytes=10 * GIB, **changes)
    for name in names:
        pool.server(name, drives=(home, ssd))
    return pool


def test_replicas_go_to_the_servers_that_have_their_drive_class():
    pool = with_ssd(Pool(), "bc")
    pool.vm("new", host="ha", disk_class="ssd")
    pool.vm("old", on="ab", disk_class="ssd")
    pool.vm("restored", on="ab", disk_class="tape")
    pool.settle()
    assert [sorted(pool.best(name)) for name in pool.vms] == [["b", "c"], ["b", "c"], ["a", "b"]]
    assert pool.now.copies_of("old").complete == ("b", "c")


def test_a_replica_leaves_a_draining_drive_only_if_another_server_can_take_it():
    pool = with_ssd(with_ssd(Pool(), "b"), "a", draining=True)
    pool.vm("db", on="ab", disk_class="ssd")
    assert pool.settle() == 0
    with_ssd(pool, "c").settle()
    assert pool.now.copies_of("db").complete == ("b", "c")


def test_a_failed_drive_degrades_only_its_own_disks():
    pool = with_ssd(with_ssd(Pool(), "b"), "a", problem="it is not mounted", volumes={"db-db": ("",)})
    pool.vm("db", on="ab", disk_class="ssd")
    pool.vm("web", on="ab")
    assert [copies.vm for copies in pool.copies.values() if pool.now.is_degraded(copies)] == ["db"]


@pytest.mark.parametrize(
    ("servers", "changes", "refusal"),
    [
        ("ab", {"disk_class": "sdd"}, "no drive of the class 'sdd'"),
        ("a", {"disk_class": "ssd"}, "too few servers"),
        ("bc", {"disk_class": "ssd", "disk_bytes": 31 * GIB}, "of ssd drives, and the overcommit limit"),
    ],
)
def test_a_drive_class_that_cannot_hold_the_disk_is_refused(servers, changes, refusal):
    pool = with_ssd(Pool(), servers)
    pool.vm("db", on="ab")
    with pytest.raises(PoolFull, match=refusal):
        judge_capacity(pool.now, [replace(pool.vms["db"].spec, **changes)])


class FillingPool(Pool):
    """Servers of 1000 bytes, whose disks are fully written."""

    def __init__(self, *disks, names="abc"):
        super().__init__(names)
        for number, (on, size) in enumerate(disks):
            self.vm(f"v{number}", on, disk_bytes=size)
        self.measure()

    def measure(self, **other_bytes):
        for name in self.servers:
            held = {disk: self.vms[it.vm].spec.disk_bytes for disk, it in self.copies.items() if name in it.complete}
            space = Space(1000, max(0, 1000 - sum(held.values()) - other_bytes.get(name, 0)))
            margins, sizes = {level: space.margin(level) for level in FREE_SHARES}, space._asdict()
            usage = FileSystemUsage(
                mount="/srv", level=space.level(), margins=margins, replicas=held, growth_bytes_per_day=10, **sizes
            )
            self.server(name, file_systems=(usage,), full=space.level() > 1, **sizes)

    def advice(self):
        snapshot = Snapshot(inventory=self.now.inventory, disks=self.now.places, moves={}, store=None, now_ns=0)
        return [f"{it.subject} {it.says}" for it in advise(snapshot, [], []) if it.runbook == "plasmapoolfull"]


def test_the_outlook_predicts_a_rebuild_that_lacks_room_and_the_rebuild_says_why():
    pool = FillingPool(("ab", 300), ("ab", 300), ("bc", 100))
    assert not rebuild_outlook(pool.now, "ha").without_room
    assert not pool.advice()
    pool.measure(c=400)
    assert pool.advice() == [
        "VM storage is short of space: without ha, the other servers lack the room to rebuild 1 of its 2 replicas "
        "(600 B)"
    ]
    del pool.servers["a"]
    assert (pool.best("v0"), pool.best("v1")) == ("bc", "b")
    lacks = [pool.now.lack_of_room(pool.now.copies_of(name)) for name in ("v0", "v1")]
    assert lacks == ["", "no other storage server has room for the disk of v1 (300 B)"]


def test_the_warning_names_the_drive_and_its_largest_vms():
    pool = FillingPool(("ab", 100), ("ab", 200), names="ab")
    pool.measure(a=560)
    assert pool.advice() == ["ha has a nearly full drive, /srv; 140 B is free; largest VMs: v1 (200 B), v0 (100 B)"]


def test_an_outdated_replica_catches_up_on_a_server_that_takes_no_new_ones():
    pool = FillingPool(("ab", 300), ("a", 1), names="ab")
    pool.servers["b"] = replace(pool.servers["b"], full=True)
    pool.put("v0", "a")
    pool.copies = {disk: replace(it, holders=("a", "b")) for disk, it in pool.copies.items()}
    assert (pool.best("v0"), pool.best("v1")) == ("ab", "a")


def test_the_forecast_follows_the_growth_of_the_last_week():
    samples = []
    for half_hour in range(1000):
        samples = with_sample(samples, half_hour * 1800, max(half_hour, 500))
    assert (len(samples), growth_per_day(samples)) == (169, 48)
    assert growth_per_day(with_sample(samples, 0, 0)) is None, "the clock was set back"
    pool = FillingPool(("ab", 480), names="ab")
    assert space_of(pool.now, pool.servers.values()).time_left == "50 days"


def test_a_nearly_full_server_gives_away_the_smallest_replica_that_is_enough():
    pool = FillingPool(("ab", 500), ("ab", 100), ("ab", 10))
    assert plan_relief(pool.now, "default") is None
    pool.measure(a=260)
    assert {disk: it.target for disk, it in plan_relief(pool.now, "default").moves.items()} == {"v1-v1": "c"}
    pool.measure(a=260, c=810)
    assert plan_relief(pool.now, "default") is None


@given(st.lists(st.tuples(st.sampled_from(["ab", "ba", "ac", "cb"]), st.integers(20, 160)), max_size=6), st.data())
@settings(max_examples=60, deadline=None)
def test_automatic_moves_come_to_an_end_and_repeat_no_layout(disks, data):
    pool, layouts = FillingPool(*disks, names="abcd"), []
    other_bytes = {name: data.draw(st.sampled_from([0, 500, 750])) for name in "abcd"}
    pool.measure(**other_bytes)
    while plan := plan_relief(pool.now, "default") or plan_share(pool.now, "default"):
        layout = [set(it.complete) for it in pool.copies.values()]
        assert layout not in layouts
        layouts.append(layout)
        pool.rebalances = {"default": plan}
        pool.settle()
        pool.rebalances = {}
        pool.measure(**other_bytes)


@pytest.mark.parametrize(("mode", "starts"), [(AutoRepair.FULL, 1), (AutoRepair.RULES, 0)])
def test_a_new_server_gets_its_share_once_and_only_if_that_is_enabled(monkeypatch, mode, starts):
    pool, client = FillingPool(*[("ab", 50)] * 6), AsyncMock()
    client.get.return_value = SimpleNamespace(first=None)
    monkeypatch.setattr(rebalancer, "read_auto_repair", AsyncMock(return_value=mode))
    monkeypatch.setattr(rebalancer, "read_placement", AsyncMock(return_value=pool.now))
    balancer, counts = rebalancer.Rebalancer(client, "default"), []
    for now in (0, 500, 2000, 9000):
        asyncio.run(balancer.step(pool.servers, now))
        counts.append(client.txn.call_count)
    assert counts == [0, 0, starts, starts]
    assert [move.target for move in plan_share(pool.now, "default").moves.values()] == ["c"] * 4


def test_only_the_leader_of_the_pool_reads_the_store_for_a_rebalance():
    asyncio.run(rebalancer.Rebalancer(client := AsyncMock(), "default").step({}, 0))
    assert not client.mock_calls


def test_a_drain_waits_for_the_snapshots_of_a_replica_that_has_moved():
    pool = FillingPool(("bc", 1))
    pool.server("a", uncopied_snapshots=("v0-v0",))
    assert not pool.now.uncopied_snapshots("ha")
    pool.drain("ha")
    assert pool.now.uncopied_snapshots("ha") == ["v0"]


def test_a_drain_names_the_server_that_lacks_the_room_for_snapshots():
    pool = FillingPool(("bc", 1))
    assert not pool.now.snapshot_obstacle("v0")
    for name, free, held in (("a", 0, 50), ("b", 0, 50), ("c", 10, 20)):
        usage = FileSystemUsage(mount="/", free_bytes=free, total_bytes=100, margins={}, snapshots={"v0-v0": held})
        pool.server(name, file_systems=(usage,))
    assert pool.now.snapshot_obstacle("v0") == "c may lack the room for the snapshots of v0"
