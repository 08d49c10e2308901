"""The cluster's verdict and advice in each situation."""

import pytest
from stories import GIB, Story, store

from plasmacloud.cluster.records import MACHINES, MachineRecord
from plasmacloud.operations.health.incidents import steps
from plasmacloud.vmc.model.drives import DriveStatus
from plasmacloud.vmc.model.incidents import RecoveryState
from plasmacloud.vmc.model.records import SERVERS
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.store_health import StoreHealth


def calm(health: StoreHealth | None = None) -> Story:
    """db1 and web1 on h1, erp on h2, git on h3; all disks on two servers."""
    story = Story(health=health)
    story.run(db1=4, erp=8, git=8, web1=2)
    story.serve_disks("s1", "s2")
    return story


def crowded() -> Story:
    """db1, of 14 GiB, is on h1; h2 and h3 have 12 GiB left until mail has moved."""
    story = Story()
    story.run(db1=14, git=10, erp=9, web=9, mail=8)
    return story


def test_a_healthy_cluster_reports_that_any_one_host_may_die() -> None:
    story = calm()
    now = story.look()
    assert story.sentence == "✓ Any one host may die"
    assert (now.verdict.may_die, now.verdict.up, now.verdict.wanted) == (True, 4, 4)
    assert [figure.value for figure in now.verdict.figures] == ["never", "4 of 4", "4 of 4"]
    assert [(line.status.name, line.may_die, line.role) for line in now.hosts] == [
        ("h1", True, "leader"),
        ("h2", True, "follower"),
        ("h3", True, "follower"),
    ]
    assert now.advice == ()


def test_the_verdict_is_not_green_between_a_reboot_of_all_hosts_and_the_restart_of_their_vms() -> None:
    story = calm()
    for host in ("h1", "h2", "h3"):
        story.cluster.boot(host, memory_mib=30 * GIB)
    assert story.sentence.startswith("✕ db1, erp")
    assert story.sentence.endswith("have not restarted yet: 0 of 4 VMs up")


def test_the_suggested_migration_protects_a_vm_that_fits_nowhere_else() -> None:
    story = crowded()
    assert story.sentence == "! h1 must not die: db1 would not fit on another host"
    (advice,) = story.look().advice
    assert (advice.subject, advice.command) == ("h1", "plasma vm migrate mail --to h1")
    story.cluster.order("mail", migrations=1, migrate_to="h1")
    story.cluster.settle()
    assert story.sentence == "✓ Any one host may die"


def test_undraining_is_suggested_if_it_restores_failover_capacity() -> None:
    story = Story(2)
    story.run(a=4)
    story.cluster.drain("h2")
    assert story.sentence == "! h1 must not die: a would not fit on another host"
    assert story.look().advice[0].command == "plasma host undrain h2"
    story.cluster.boot("rack 2; reboot", memory_mib=30 * GIB)
    story.cluster.drain("rack 2; reboot")
    story.cluster.lose("h2")
    assert [cause.machine for cause in story.look().causes] == ["h2"]
    assert story.look().advice[1].command == "plasma host undrain 'rack 2; reboot'"


def test_an_incident_is_tracked_from_the_last_heartbeat_until_all_vms_run() -> None:
    """The incident's clock starts at the host's last heartbeat, and its steps complete in order."""
    story = calm()
    cluster = story.cluster
    cluster.lose("h1")
    cluster.decide()
    now = story.look()
    assert now.verdict.sentence(now.now_ns) == "h1 stopped responding: 2 of 4 VMs up"
    cluster.now_s += 0.5
    cluster.decide()
    now = story.look()
    assert now.verdict.sentence(now.now_ns) == "h1 died 3.5 s ago: 2 of 4 VMs up"
    (incident,) = now.incidents
    assert [(step.name, step.done) for step in steps(incident, now.now_ns)] == [
        ("detect", True),
        ("place", True),
        ("fence", False),
        ("boot", False),
    ]
    marks = {block.vm: (block.mark, block.note) for line in now.hosts for block in line.blocks if line.may_die is None}
    assert marks == {"db1": ("left", "→ h2"), "web1": ("left", "→ h3")}

    cluster.now_s += 0.25
    cluster.settle()
    now = story.look()
    (incident,) = now.incidents
    assert (incident.host, incident.back, incident.took_ns) == ("h1", 2, 3_750_000_000)
    assert all(step.done for step in steps(incident, now.now_ns))
    assert now.verdict.figures[0].value == "3.8 s"
    assert incident.id == "h1-1000000"


def test_after_one_host_loss_the_store_quorum_allows_no_other() -> None:
    """The store needs both of its remaining members."""
    story = calm()
    story.cluster.lose("h3")
    story.cluster.settle(after_s=1)
    story.health = store(2)
    assert story.sentence == "! No other host may die: the store has 2 of 3 votes, and none to spare"
    assert [advice.subject for advice in story.look().advice] == ["h3"]


def test_a_vm_that_fits_no_host_is_reported_but_is_no_outage() -> None:
    story = calm()
    story.run(giant=4096)
    assert not story.sentence.startswith("✕")
    assert [advice.down for advice in story.look().advice if advice.subject == "giant"] == [False]


def test_a_vm_without_failover_capacity_is_reported_as_down() -> None:
    story = crowded()
    story.cluster.lose("h1")
    story.cluster.settle(after_s=1)
    now = story.look()
    assert story.sentence == "✕ db1 is down: h1 is lost, and no host has capacity for 1 CPU and 14336 MiB"
    (incident,) = now.incidents
    assert [each.way for each in incident.returns] == [RecoveryState.WAITS]
    assert now.hosts[0].blocks[0].note == "waits for h1"
    assert now.advice[1].says == "is lost, and db1 cannot run elsewhere: bring it back, or free up capacity"


@pytest.mark.parametrize(
    ("health", "sentence"),
    [
        (store(5, of=5), "✓ Any one host may die"),
        (store(4, of=5), "✓ Any one host may die"),
        (store(3, of=5), "! No other host may die: the store has 3 of 5 votes, and none to spare"),
        (store(1, of=1), "! h1 must not die: the store has 1 of 1 votes, and none to spare"),
        (store(2, of=2), "! h1 and h2 must not die: the store has 2 of 2 votes, and none to spare"),
        (store(1), "✕ 1 of 3 votes left: no VM can start or fail over. Bring back one of h2 and h3"),
        (store(2, of=5), "✕ 2 of 5 votes left: no VM can start or fail over. Bring back one of h3, h4 and h5"),
        (store(1, of=2), "✕ 1 of 2 votes left: no VM can start or fail over. Bring back h2"),
        (store(1, of=5), "✕ 1 of 5 votes left: no VM can start or fail over. Bring back 2 of h2, h3, h4 and 1 more"),
        (store(leader=""), "✕ The store has no leader: no VM can move until the election finishes"),
    ],
)
def test_the_verdict_reports_a_store_without_spare_votes(health: StoreHealth, sentence: str) -> None:
    story = calm(health)
    assert story.sentence == sentence
    assert not (sentence.startswith("! No ") and any(line.may_die for line in story.look().hosts))


def test_unknown_store_health_does_not_affect_the_verdict() -> None:
    story = calm()
    story.health = None
    assert story.sentence == "✓ Any one host may die"


def test_a_server_with_the_only_copy_of_a_disk_must_not_die() -> None:
    story = calm()
    story.serve_disks("s1", "s2", in_sync=False)
    assert story.sentence == "! s1 must not die: it has the only copy of the disks of db1, erp, git and 1 more"
    assert story.look().advice[0].command == "plasma pool list"
    alone = Story()
    alone.run(db1=8)
    alone.serve_disks("s1")
    assert alone.sentence == "! s1 must not die: it has the only copy of the disk of db1"
    assert alone.look().advice[0].command.startswith("plasma pool serve --name default")
    alone.cluster.order("db1", running=False)
    alone.cluster.settle()
    assert alone.sentence == "! s1 must not die: it has the only copy of the disk of db1", "a stopped VM has data too"


def test_a_drive_class_that_only_one_server_has_is_named_as_the_obstacle() -> None:
    story = Story()
    story.run(db1=8)
    story.serve_disks("s1")
    story.cluster.order("db1", disk_class="ssd")
    for name, drives in (("s1", (DriveStatus(path="/ssd", drive_class="ssd"),)), ("s2", ())):
        story.cluster.put(f"{SERVERS}default/{name}", DiskServer(name=name, pool="default", address="", drives=drives))
    assert story.look().advice[0].command == "plasma pool drive list"


def test_an_installed_cluster_is_told_to_join_machines() -> None:
    story = Story(1, health=store(1, 1))
    story.run(db1=8)
    story.serve_disks("h1")

    def commands():
        return {advice.runbook: advice.command for advice in story.look().advice}

    assert commands()["store-member-missing"].startswith("plasma chainfire member add")
    story.cluster.put(f"{MACHINES}h1", MachineRecord(name="h1", address="10.0.0.1", key="", roles=()))
    assert commands()["store-member-missing"] == commands()["missing-replica"] == "plasma cluster token"


def test_several_hosts_that_must_not_die_are_named_together() -> None:
    story = Story()
    story.run(a=20, b=20, c=6, d=6)
    assert story.sentence == "! h1 and h2 must not die: a and b would not fit on another host"
    story.run(e=8)
    assert story.sentence == "! No host may die: a, b and d would not fit on another host"


def test_empty_and_entirely_dead_clusters_get_a_verdict_and_advice() -> None:
    assert Story(0).sentence == "! No host is alive: no VM can run"
    assert Story(0).look().advice[0].command.startswith("plasma host run ")
    assert Story(3).sentence == "✓ Any one host may die"
    assert Story(3).look().advice[0].command == "plasma vm create ticker clock"
    story = Story(1)
    story.run(a=1)
    assert story.sentence == "! h1 must not die: a would not fit on another host"
    story.cluster.lose("h1")
    story.cluster.settle(after_s=60)
    assert story.sentence == "✕ No host is alive: 0 of 1 VMs up"


def test_a_crash_looping_vm_counts_as_down_and_a_paused_one_as_up() -> None:
    story = calm()
    story.cluster.order("git", paused=True)
    assert story.look().verdict.up == 4
    for _ in range(6):
        story.cluster.guest_ends("erp", "exit 1: out of memory", ran=False)
        story.cluster.settle(after_s=11)
    assert story.sentence.startswith("✕ erp is down: exited unexpectedly 6 times in a row")
    assert story.look().advice[0].command == "plasma vm start erp"


def test_a_large_cluster_still_gets_a_verdict_and_a_remedy() -> None:
    story = Story(4)
    story.run(**{f"v{number}": 1 for number in range(40)})
    story.cluster.order("v0", memory_mib=29 * GIB)
    assert story.sentence.startswith("! ")
    assert story.look().advice[0].command.startswith("plasma ")


def test_a_loss_at_an_unknown_time_shows_no_durations() -> None:
    story = calm()
    story.cluster.lose("h1")
    (incident,) = story.look().incidents
    shown = steps(incident, 1_800_000_000 * 10**9)
    assert [step.name for step in shown if step.running] == ["place"]
    assert {step.took_ns for step in shown} == {None}
