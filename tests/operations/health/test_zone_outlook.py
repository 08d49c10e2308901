"""Whether a zone may die, and what prevents it."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from stories import Story, store

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.host.zone_loss import show_zone_loss
from plasmacloud.cli.status.screen import screen
from plasmacloud.common.network_model import records as network
from plasmacloud.control.zone_records import ZONES, ZoneRecord
from plasmacloud.flaredb import records as metrics
from plasmacloud.lightningstor import records as objects
from plasmacloud.operations.api.status import cluster_report
from plasmacloud.prismnet.membership import voter_to_replace
from plasmacloud.vmc.service.what_if import outlook

RACKS = {"h1": "a", "h2": "b", "h3": "c", "h4": "a"}


def racks(replicas=("h1", "h2"), gib=1, **zones):
    """Return four hosts with one VM each. The first three are the store's members."""
    story = Story(4)
    story.run(v1=gib, v2=gib, v3=gib, v4=gib)
    story.serve_disks(*replicas)
    for machine, zone in (RACKS | zones).items():
        if zone:
            story.cluster.put(ZONES + machine, ZoneRecord(zone))
    return story


def problems(story):
    return {zone.name: "; ".join(zone.problems) for zone in story.look().zones if not zone.may_die}


def test_status_mentions_zones_only_if_there_are_any():
    assert "zone" not in "".join(screen(racks(**dict.fromkeys(RACKS, "")).look())).lower()
    assert "✓ Any one zone may die" in "".join(screen(racks().look()))


def test_a_zone_with_both_replicas_or_most_votes_must_not_die_although_any_host_may():
    story = racks(replicas=("h1", "h4"))
    assert problems(story) == {"a": "no complete disk replica of v1, v2, v3 and 1 more is online elsewhere"}
    assert story.sentence == "✓ Any one host may die"
    assert [advice.command for advice in story.look().advice] == ["plasma host what-if --zone a"]
    assert problems(racks(h3="b")) == {"b": "the store would lose its quorum, with 1 of 3 votes left"}


def test_the_vms_of_a_zone_must_fit_elsewhere_together():
    story = racks(gib=12)
    assert problems(story) == {}
    story.cluster.order("v3", memory_mib=19 * 1024)
    assert problems(story)["a"] == "v4 would not fit on the remaining hosts"


def test_a_machine_without_a_zone_could_be_in_any():
    assert problems(racks(h4="")) == dict.fromkeys("abc", "h4 has no zone")


def test_no_other_zone_may_die_while_one_is_down():
    story = racks()
    story.health = store(2)
    story.cluster.lose("h3")
    assert "! Zone c is down; zones a and b must not die" in "".join(screen(story.look()))


def impair(story, **changes):
    members = (replace(member, **changes.get(member.name, {})) for member in story.health.members)
    story.health = replace(story.health, members=tuple(members))
    return story


@pytest.mark.parametrize(
    ("changes", "needed", "reason"),
    [
        ({"h2": {"unreachable": ("h3",)}}, {"h1"}, "the store members h2 and h3 do not reach each other"),
        ({"h2": {"alarm": "CORRUPT"}}, {"h1", "h3"}, "the store has corrupt data on h2"),
        ({"h1": {"alarm": "NOSPACE"}, "h2": {"alarm": "NOSPACE"}}, set(RACKS), "the store is full on h1, h2"),
    ],
)
def test_all_verdicts_require_a_connected_majority_that_can_write(changes, needed, reason):
    story = impair(racks(), **changes)
    overview, snapshot = story.look(), story.snapshot()
    assert problems(story) == {RACKS[host]: reason for host in needed}
    assert not overview.verdict.may_die
    assert reason in overview.verdict.why
    assert {line.status.name for line in overview.hosts if not line.may_die} == needed
    what_if = outlook(snapshot.inventory, RACKS, snapshot.store, snapshot.disks)
    assert {host.name for host in what_if.hosts if not host.may_die} == needed
    assert any("store" in advice.runbook for advice in overview.advice)


def test_a_broken_link_is_tolerated_while_one_survivor_reaches_a_majority():
    health = impair(Story(health=store(5, 5)), h2={"unreachable": ("h3", "h4")}).health
    assert health.is_redundant
    assert not health.obstacle({"h1", "h4"})
    assert health.obstacle({"h1", "h5"})


def test_objects_count_by_the_last_healing_pass():
    story = racks()
    for name, zone in RACKS.items():
        story.cluster.put(
            objects.DISKS + name, objects.ObjectDisk(id=name, server=name, path="", size_bytes=1, zone=zone)
        )
        story.cluster.put(
            objects.SERVERS + name, objects.ObjectServer(name=name, url="", peer="", free_bytes={name: 1})
        )
    uncounted = dict.fromkeys("abc", "the copies of objects have not been counted by zone yet")
    for exposed, expected in (
        (None, uncounted),
        ({"a": 2}, {"a": "2 of 9 stripes of objects could not be read"}),
        ({}, {}),
    ):
        tally = objects.HealTally(began_ms=0, revision=story.cluster.store.revision, stripes=9, exposed=exposed)
        story.cluster.put(objects.HEALING, objects.Healing(last=tally))
        assert problems(story) == expected


def test_a_metrics_region_needs_a_majority_outside_the_zone():
    story, members = racks(), (1, 2, 4)
    region = metrics.Region(id=1, first=0, end=1, founders=members, members=members)
    story.cluster.put(metrics.TENANTS + "t", metrics.Tenant(name="t", regions=(region,)))
    for number in members:
        report = metrics.MetricsStore(id=number, name=f"h{number}", replicas={number: metrics.ReplicaReport()})
        story.cluster.put(f"{metrics.STORES}{number}", report)
    assert problems(story) == {"a": "1 of 1 metrics regions would have no quorum"}


def test_two_ovn_voters_in_a_zone_are_reported_and_the_follower_is_replaced_while_all_work():
    story, voters = racks(), {"h1": "leader", "h2": "follower", "h4": "follower"}
    story.cluster.put(network.CENTRAL, network.Central("id", {name: network.Voter(name, False) for name in voters}))
    for name, zone in RACKS.items():
        story.cluster.put(network.HOSTS + name, network.Host(name, name, zone=zone))
    for name, state in voters.items():
        processes = dict.fromkeys(network.DATABASES, network.ProcessStatus(state))
        story.cluster.put(network.STATUS + name, network.HostStatus(processes))
    assert problems(story) == {"a": "OVN's databases would have no quorum, with 1 of 3 votes left"}
    assert voter_to_replace(story.snapshot().networks, "h3") == "h4"
    story.cluster.store.delete(network.STATUS + "h2")
    assert voter_to_replace(story.snapshot().networks, "h3") == ""


def test_what_if_exits_with_1_only_for_a_zone_that_must_not_die(capsys):
    settings = SimpleNamespace(output="table", run=lambda _: cluster_report(racks(h3="b").look()))
    assert [show_zone_loss(settings, zone) for zone in ("a", "b", None)] == [0, 1, 1]
    assert "zone b (h2, h3) must not die\n  - the store would lose its quorum" in capsys.readouterr().out
    with pytest.raises(ConfigError, match="zone 'z' does not exist"):
        show_zone_loss(settings, "z")
