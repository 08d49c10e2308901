"""How storage servers and hosts judge network faults: whom they probe, for whom they wait, and whom they blame."""

import msgspec
import pytest
from msgspec.structs import replace

from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.storage_links import storage_link_conditions
from plasmacloud.vmc.host.agent.storage_reachability import ProbeTargets, conditions_of
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import FailoverSettings, Suspension
from plasmacloud.vmc.model.inventory import Host, Inventory
from plasmacloud.vmc.model.records import ConfirmedDeath, Drain, HostRecord, Owner, Phase
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.storage.builtin.decisions.state import PoolView, Remedy, ReplicaState
from plasmacloud.vmc.storage.builtin.peers.disk_peers import DiskPeers
from plasmacloud.vmc.storage.builtin.peers.peers import Peers
from plasmacloud.vmc.storage.builtin.replication.hangs import LOCAL, HangDetector
from plasmacloud.vmc.storage.shared.disks import membership
from plasmacloud.vmc.storage.shared.nbd.packet_loss import LossMeter, Segments
from plasmacloud.vmc.storage.shared.nbd.peer_probe import Observation, Response

COPIES = Copies(vm="web", uuid="u", pool="p", epoch=1, server="s1", replica="s2", in_sync=True, holders=("s1", "s2"))
ALONE = membership.without(COPIES, ["s2"])
VIEW = PoolView(name="s1", pool="p", address="n1:1")
ANSWERS = Observation(Response.ANSWERS, answered_at=100)


def silent(seconds, *, with_store=True):
    return Observation(Response.SILENT, down_s=seconds, witnessed_s=seconds if with_store else 0)


def servers(count=3, **links):
    return {
        f"s{n}": DiskServer(name=f"s{n}", pool="p", address=f"n{n}:1", host=f"n{n}", links=links.get(f"s{n}", {}))
        for n in range(1, count + 1)
    }


def peers_of_s1(pool=None, *, absent="", lease_s=0, **observations):
    """Return the judgement of s1. The server ``absent`` has lost its lease at the time 0."""
    peers, pool = Peers("s1"), pool or servers()
    for live in (pool, {name: server for name, server in pool.items() if name != absent}):
        peers.register(live, {name: server.host for name, server in live.items()}, 0)
    peers.observations, peers.settings = observations, FailoverSettings(lease_s=lease_s)
    return peers


def test_a_server_that_cannot_reach_the_store_blames_no_peer():
    peers = peers_of_s1(s2=silent(600, with_store=False))
    assert not peers.is_overdue("s2", 600)
    assert peers.report() == {}


@pytest.mark.parametrize(("lease_s", "limit_s"), [(0, 5), (15, 20), (3600, 25)])
def test_the_wait_for_an_unreachable_secondary_follows_the_lease_up_to_a_limit(lease_s, limit_s):
    assert not peers_of_s1(lease_s=lease_s, s2=silent(limit_s - 1)).is_overdue("s2", 0)
    assert peers_of_s1(lease_s=lease_s, s2=silent(limit_s)).is_overdue("s2", 0)


def test_a_server_without_a_lease_is_excused_only_by_a_longer_cluster_lease():
    assert peers_of_s1(absent="s2", s2=silent(0.5)).is_overdue("s2", 0)
    peers = peers_of_s1(absent="s2", lease_s=15, s2=silent(2))
    assert (peers.excused(14), peers.is_overdue("s2", 14)) == ({"s2"}, False)
    assert (peers.excused(15), peers.is_overdue("s2", 15)) == (set(), True)
    peers.hosts = {"n2": Host(name="n2", death=ConfirmedDeath(operator="ann", reason="fire"))}
    assert not peers.excused(0)
    assert not peers_of_s1(absent="s2", lease_s=15, s2=Observation(Response.REFUSES)).excused(0)


def test_a_broken_mirror_is_reconnected_once_after_an_interruption():
    peers = peers_of_s1(s2=Observation(Response.ANSWERS, answered_at=100, interrupted_at=95))
    assert peers.remedy("s2", created_at=1, broken_at=101, now=101) is Remedy.WAIT
    assert peers.remedy("s2", created_at=1, broken_at=99, now=101) is Remedy.RECONNECT
    assert peers.remedy("s2", created_at=96, broken_at=99, now=101) is Remedy.DROP
    assert peers_of_s1(s2=ANSWERS).remedy("s2", created_at=1, broken_at=99, now=101) is Remedy.DROP


def test_a_server_probes_its_partners_and_only_during_a_fault_a_few_witnesses():
    assert peers_of_s1(servers(50), s2=ANSWERS).to_probe(["s2"]).keys() == {"s2"}
    assert len(peers_of_s1(servers(50), s2=silent(1)).to_probe(["s2"])) == 4
    assert peers_of_s1(servers(50, s7={"s1": "ok", "s8": "down"})).to_probe([]).keys() == {"s7"}


def test_the_server_that_has_lost_all_its_peers_is_blamed():
    pool, cut_off = servers(s2={"s1": "down", "s3": "ok"}), {"s2": silent(3), "s3": silent(2)}
    assert peers_of_s1(pool, **cut_off).connectivity() == ({"s1"}, {"s2", "s3"})
    assert not peers_of_s1(pool, lease_s=15, **cut_off).connectivity()[0]
    assert not peers_of_s1(pool, s2=silent(3), s3=ANSWERS).connectivity()[0], "one broken pair has no culprit"
    assert not peers_of_s1(servers(s2={"s1": "down", "s3": "down"}), **cut_off).connectivity()[1], "all links are down"


def test_a_server_that_has_lost_all_its_peers_drops_none_before_it_has_seen_their_reports():
    for links in ({}, {"s1": "down", "s3": "down"}):
        pool = servers(s2=links)
        assert peers_of_s1(pool, s2=silent(30), s3=silent(30)).is_overdue("s2", 0) == bool(links)
        assert peers_of_s1(pool, s2=silent(60), s3=silent(60)).is_overdue("s2", 0)


def test_a_host_is_avoided_only_if_it_has_lost_several_servers():
    assert not conditions_of({"a": False})
    assert not conditions_of({"a": False, "b": False, "c": True, "d": True})
    assert [condition.effect for condition in conditions_of({"a": False, "b": False, "c": True})] == ["avoid"]


@pytest.mark.parametrize(("zones", "blamed"), [("abb", set()), ("abc", {"s1"}), ("aab", {"s1"}), ("aaa", {"s1"})])
def test_the_only_server_of_a_room_is_not_blamed_for_the_link_to_the_other_room(zones, blamed):
    peers = peers_of_s1(servers(s2={"s1": "down", "s3": "ok"}), s2=silent(3), s3=silent(3))
    peers.zones = dict(zip(("n1", "n2", "n3"), zones, strict=True))
    assert peers.connectivity()[0] == blamed


def test_no_server_is_blamed_when_the_network_splits_into_groups():
    peers = peers_of_s1(servers(6, s2={"s1": "down", "s3": "ok"}), s2=silent(1), s3=silent(1), s4=silent(1))
    assert len(peers.to_probe(["s2"])) == 5
    peers.observations = {"s2": silent(3), "s3": silent(3), "s4": silent(3), "s5": ANSWERS}
    assert not peers.connectivity()[0]


def test_loss_that_only_the_peers_can_see_is_blamed_on_the_right_machine():
    pool = servers(s2={"s1": "lossy", "s3": "ok"}, s3={"s1": "lossy"})
    assert peers_of_s1(pool, s2=ANSWERS, s3=ANSWERS).connectivity() == ({"s1"}, {"s2", "s3"})
    inventory = Inventory(hosts={}, pools={}, vms={})
    snapshot = Snapshot(inventory=inventory, disks=ReplicaStatus(pool, {}), moves={}, store=None, now_ns=0)
    sentences = [condition.sentence for condition in storage_link_conditions(snapshot)]
    assert sentences == ["n1 has heavy packet loss on its storage link to n2, n3"]


@pytest.mark.parametrize(
    ("losses", "is_lossy"),
    [([2, 1, 0, 3, 2], True), ([8, 8, 0, 0], False), ([1, 0, 0, 0, 0] * 12, False), ([2] * 60 + [0] * 60, False)],
)
def test_only_heavy_and_lasting_loss_makes_a_link_lossy(losses, is_lossy):
    meter = LossMeter()
    for lost in losses:
        meter.observe(Segments(8 + lost, lost))
    assert meter.is_lossy == is_lossy


def test_silence_pauses_the_detection_of_a_hung_drive_but_does_not_restart_it():
    detector, waiting_s = HangDetector(), {LOCAL: 0, "s2": 60}
    assert not any(detector.observe(waiting_s, ["s2"]) for _ in range(100))
    assert any(detector.observe(waiting_s, ["s2"] * (tick % 2)) for tick in range(40))


def waits_s(peers, candidates=("s1", "s3")):
    """Return how long a disk waits for the replica on s2, up to two hours."""
    memory = DiskPeers(COPIES)
    memory.observe(ALONE, ReplicaState(), VIEW, 0)
    return next((now for now in range(7200) if not memory.expected(peers, candidates, now)), 7200)


def test_a_full_copy_waits_for_the_lease_and_for_announced_maintenance():
    assert waits_s(peers_of_s1()) == 0, "s2 is alive, but cannot take the replica"
    assert waits_s(peers_of_s1(absent="s2", lease_s=60)) == 65
    peers = peers_of_s1(absent="s2")
    assert waits_s(peers) == 8
    peers.hosts = {"n3": Host(name="n3", drain=Drain()), "n2": Host(name="n2", drain=Drain(disks=True))}
    assert waits_s(peers) == 8
    peers.hosts = {"n2": Host(name="n2", drain=Drain())}
    assert waits_s(peers) // 60 == 30
    stopped = HostRecord(
        name="n2", incarnation="", boot_id="", accelerator="", qemu="", cpus=1, memory_mib=1, stopping=True
    )
    peers.hosts, peers.stopped = {}, {"n2"}
    assert waits_s(peers) // 60 == 30
    peers.hosts, peers.stopped = {"n2": Host(name="n2", record=stopped)}, ()
    assert waits_s(peers) // 60 == 30
    peers.settings = FailoverSettings(suspension=Suspension())
    assert waits_s(peers) == 7200
    peers.hosts = {"n2": Host(name="n2", drain=Drain(), death=ConfirmedDeath(operator="ann", reason="fire"))}
    assert waits_s(peers) == 0


@pytest.mark.parametrize(
    ("probe", "wait_s"),
    [
        pytest.param(Observation(Response.SILENT, answered_at=-45), 55, id="its port is still blocked"),
        pytest.param(ANSWERS, 55, id="it has not registered yet"),
        pytest.param(Observation(Response.SILENT, answered_at=-1), 8, id="it returned and then failed"),
        pytest.param(Observation(Response.REFUSES, answered_at=-45), 8, id="its machine is back without it"),
    ],
)
def test_a_full_copy_waits_a_minute_for_a_server_that_has_not_returned_from_a_shared_outage(probe, wait_s):
    peers = peers_of_s1(absent="s2", s2=probe)
    peers.restart_absences(-5)
    assert waits_s(peers) == wait_s
    peers.hosts = {"n2": Host(name="n2", death=ConfirmedDeath(operator="ann", reason="fire"))}
    assert waits_s(peers) == 0


def test_later_outages_do_not_prolong_the_wait_for_a_dead_server():
    (peers := peers_of_s1(absent="s2")).restart_absences(50)
    assert waits_s(peers) == 60


def test_the_start_of_a_server_is_no_shared_outage():
    (peers := Peers("s1")).restart_absences(1)
    assert waits_s(peers) == 8


@pytest.mark.parametrize(("every_s", "attempts"), [(8, 16), (1000, 3)])
def test_a_replica_stops_interrupting_the_full_copy_after_three_failed_resyncs_and_two_minutes(every_s, attempts):
    memory, copies, offers = DiskPeers(COPIES), ALONE, []
    for now in range(0, attempts * every_s, every_s):
        for target in ("s2", "s3"):
            copies = membership.with_joining(copies, target)
            memory.observe(copies, ReplicaState(), VIEW, now)
        offers.append(memory.outdated(copies, now))
    assert offers == [{"s2"}] * (attempts - 1) + [set()]


@pytest.mark.parametrize(
    ("target", "probe", "wait_s"),
    [("s2", ANSWERS, 120), ("s2", silent(9), 10), ("s3", ANSWERS, 2)],
    ids=["outdated and slow", "outdated and unreachable", "never in sync"],
)
def test_a_burst_of_failed_resyncs_delays_the_full_copy_only_for_an_outdated_replica_that_answers(
    target, probe, wait_s
):
    memory, copies, peers = DiskPeers(COPIES), ALONE, peers_of_s1(**{target: probe})
    for now in range(3):
        joining = membership.with_joining(copies, target)
        copies = membership.without(joining, [target])
        for record in (joining, copies):
            memory.observe(record, ReplicaState(), VIEW, now)
    assert next(now for now in range(2, 7200) if target not in memory.expected(peers, ("s2", "s3"), now)) == wait_s


def test_the_two_minutes_of_a_long_catch_up_begin_at_its_first_failure():
    memory, copies = DiskPeers(COPIES), ALONE
    for began, failed in ((0, 600), (601, 604), (606, 609)):
        joining = membership.with_joining(copies, "s2")
        copies = membership.without(joining, ["s2"])
        memory.observe(joining, ReplicaState(), VIEW, began)
        memory.observe(copies, ReplicaState(), VIEW, failed)
    assert (memory.outdated(copies, 719), memory.outdated(copies, 720)) == ({"s2"}, set())


def test_a_fault_that_comes_and_goes_does_not_renew_the_two_minutes():
    memory, copies, offers = DiskPeers(COPIES), ALONE, []
    for now in range(3):
        joining = membership.with_joining(copies, "s2")
        copies = membership.without(joining, ["s2"])
        for record in (joining, copies):
            memory.observe(record, ReplicaState(), VIEW, now)
    for now, faulty in ((10, ()), (20, ("s2",)), (30, ()), (300, ("s2",)), (305, ())):
        memory.observe(copies, ReplicaState(), VIEW, now, faulty)
        offers.append("s2" in memory.outdated(copies, now))
    assert offers == [True, False, True, False, False]


def test_a_host_probes_only_the_servers_of_its_own_vms():
    targets, stored = ProbeTargets("n9"), msgspec.defstruct("Stored", ["value"])

    def put(key, record):
        targets.update(key, stored(records.encode_record(record)))
        return [server.name for server in targets.servers()]

    for name, server in servers(9).items():
        put(f"{records.SERVERS}p/{name}", server)
    owner = Owner(uuid="u", generation=1, phase=Phase.RUNNING, host="n9")
    assert put(records.COPIES + "web-u", COPIES) == []
    assert put(records.OWNERS + "web", owner) == ["s1", "s2"]
    assert put(records.COPIES + "web-u", ALONE) == ["s1"]
    assert put(records.OWNERS + "web", replace(owner, host="n1")) == []
