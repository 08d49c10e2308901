"""What a stopping machine keeps running, and which guests it has shut down."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from plasmacloud.client import KeyValue
from plasmacloud.cluster.supervisor import stop_records
from plasmacloud.cluster.supervisor.machine_state import MachineState, RoleReport
from plasmacloud.cluster.supervisor.policy import RoleState
from plasmacloud.cluster.supervisor.stop_rule import (
    AFTER_OUTAGE_S,
    FOR_SLOW_GUESTS,
    PATIENCE_S,
    REBOOT_PATIENCE_S,
    Decision,
    Guest,
    Intent,
    Situation,
    StopRule,
)
from plasmacloud.cluster.systemd import intent_of
from plasmacloud.vmc.host.agent.host_stop import Remaining, remaining_work
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.last_replicas import ReplicaMachines
from plasmacloud.vmc.model.machine_stops import MACHINE_STOPS, shutdowns_in
from plasmacloud.vmc.model.records import Owner, Phase
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.storage.builtin.peers.peers import SETTLE_S


def placed(complete, joining="", holders=""):
    return ReplicaMachines(frozenset(complete), frozenset(joining), frozenset(holders))


ROLES = ("store", "pool", "host")
DB = Guest(name="db", uuid="u", replicas=placed("ac"))
ALONE = Situation(
    roles=dict.fromkeys("abc", ROLES),
    others=(),
    stopping=frozenset("a"),
    voters=dict.fromkeys("abc", True),
    guests=(DB,),
)
LAST_VOTE = replace(ALONE, voters={"a": True, "b": False, "c": True})


def course(situation, intent=Intent.UNKNOWN, *, until_s=2000):
    """Return when the machine "a" first asks for a shutdown and when it goes, if nothing changes."""
    rule, asked_s = StopRule("a", intent, 0), None
    for now_s in range(until_s):
        decision = rule.decide(situation, now_s)
        asked_s = now_s if decision.shut_down and asked_s is None else asked_s
        if not decision.needed:
            return asked_s, now_s
    return asked_s, None


def with_guest(situation, **changes):
    return replace(situation, guests=(replace(DB, **changes),))


@pytest.mark.parametrize("intent", Intent)
def test_a_machine_that_no_guest_needs_goes_at_once(intent):
    assert course(ALONE, intent) == (None, 0)
    assert course(replace(LAST_VOTE, guests=()), intent) == (None, 0)


@pytest.mark.parametrize("situation", [LAST_VOTE, with_guest(ALONE, replicas=placed("a"))])
def test_a_needed_machine_asks_for_a_shutdown_unless_it_reboots_and_does_not_wait_for_ever(situation):
    assert course(situation) == course(situation, Intent.POWER_OFF) == (PATIENCE_S, 2 * PATIENCE_S - 1)
    assert course(situation, Intent.REBOOT) == (None, REBOOT_PATIENCE_S)
    assert course(situation, Intent.SERVICE_STOP) == (None, PATIENCE_S)


def test_the_only_member_of_the_store_reboots_at_once():
    assert course(replace(ALONE, voters={"a": True}), Intent.REBOOT) == (None, 0)


def test_a_slow_shutdown_is_awaited_and_its_vm_stays_down():
    assert course(with_guest(LAST_VOTE, is_stopping=True)) == (0, None)
    assert course(with_guest(LAST_VOTE, is_live=False)) == (0, 0)


def test_a_need_that_passes_shuts_nothing_down():
    rule = StopRule("a", Intent.POWER_OFF, 0)
    assert not any(rule.decide(LAST_VOTE if now_s % 20 else ALONE, now_s).shut_down for now_s in range(200))


def test_a_voters_brief_absence_shuts_no_guest_down_although_another_guest_is_overdue():
    guests = (replace(DB, replicas=placed("a")), Guest(name="web", uuid="w", replicas=placed("bc")))
    rule, asked = StopRule("a", Intent.POWER_OFF, 0), set()
    for now_s in range(200):
        situation = LAST_VOTE if now_s % 25 < 10 else ALONE
        asked.update(rule.decide(replace(situation, guests=guests), now_s).shut_down)
    assert asked == {"u"}


def test_a_guest_whose_host_has_lost_its_lease_is_not_taken_for_one_that_is_down():
    owners = {"paused": (Phase.RUNNING, "b"), "down": (Phase.WAITING, "")}
    view = stored(
        (records.OWNERS + name, msgspec.json.encode(Owner(uuid=name, generation=1, phase=phase, host=host)))
        for name, (phase, host) in owners.items()
    )
    situation = replace(LAST_VOTE, guests=stop_records.guests_in(view, {"c"}))
    assert StopRule("a", Intent.POWER_OFF, 0).decide(situation, 0).shut_down == ("down",)


@pytest.mark.parametrize(
    ("intent", "stopping", "expected"),
    [
        (Intent.REBOOT, "a", (None, 0)),
        (Intent.UNKNOWN, "a", (None, PATIENCE_S)),
        (Intent.UNKNOWN, "ab", (PATIENCE_S, 2 * PATIENCE_S - 1)),
        (Intent.POWER_OFF, "a", (PATIENCE_S, 2 * PATIENCE_S - 1)),
    ],
)
def test_an_unreplicated_guest_is_paused_for_a_reboot_and_shut_down_for_a_power_off(intent, stopping, expected):
    situation = replace(ALONE, voters={}, stopping=frozenset(stopping))
    assert course(with_guest(situation, replicas=placed("a"), is_replicated=False), intent) == expected


def test_of_two_machines_that_reboot_together_the_first_goes_although_the_second_keeps_its_storage():
    pool = RoleReport(name="pool", state=RoleState.READY, pid=1)
    second = MachineState(name="c", supervisor=1, stopping=True, roles=(pool,))
    both = replace(ALONE, stopping=frozenset("ac"), others=(second,))
    assert course(replace(both, successors=frozenset("c")), Intent.REBOOT) == (None, 0)
    assert course(both, Intent.REBOOT, until_s=100) == (None, None)


@pytest.mark.parametrize(("is_live", "roles"), [(True, ROLES), (False, ("pool",))])
def test_a_resync_is_awaited_unless_its_target_has_stopped(is_live, roles):
    situation = replace(ALONE, roles={"a": roles, "b": ROLES, "c": ROLES}, voters={})
    situation = with_guest(situation, replicas=placed("a", joining="c"), is_live=is_live)
    assert course(situation, until_s=1000) == (None, None)
    assert course(replace(situation, stopping=frozenset("ac")))[1] < 2 * PATIENCE_S


def test_an_election_does_not_end_the_wait_but_an_outage_does():
    assert course(replace(ALONE, has_quorum=False)) == (None, PATIENCE_S)
    assert course(replace(with_guest(ALONE, replicas=placed("bc")), has_quorum=False, voters={})) == (None, 0)


def test_replicas_are_held_only_once_no_guest_can_need_a_takeover():
    everyone = replace(ALONE, stopping=frozenset("abc"))
    rule = StopRule("a", Intent.POWER_OFF, 0)
    assert rule.decide(everyone, 0).awaited == set()
    assert rule.decide(with_guest(everyone, is_live=False), 1).awaited == set("abc")


@pytest.mark.parametrize("count", [3, 50])
@pytest.mark.parametrize("interval_s", [0, 4, 15, 200])
@pytest.mark.parametrize("seed", range(3))
def test_in_any_order_no_guest_loses_its_disk_or_the_quorum(count, interval_s, seed):
    """The machines of this model go as soon as they may, and a guest takes 40 s to shut down."""
    rng, names = random.Random(seed), [f"m{number}" for number in range(count)]
    voters = rng.sample(names, min(count, 5))
    roles = {name: rng.choice((ROLES, ROLES, ("pool",), ("host",))) for name in names[2:]}
    roles |= dict.fromkeys(names[:2], ROLES) | ({voters[0]: ("store",)} if voters[0] in names[2:] else {})
    hosts, pools = ([name for name in names if role in roles[name]] for role in ("host", "pool"))
    vms = {f"vm{it}": (rng.choice(hosts), frozenset(rng.sample(pools, rng.choice((1, 2, 2))))) for it in range(count)}
    order, on = rng.sample(names, count), set(names)
    rules, ends_s, now_s = {}, {}, 0
    while on:
        for name in order[len(rules) : now_s // interval_s + 1 if interval_s else None]:
            rules[name] = StopRule(name, Intent.POWER_OFF, now_s)
            ends_s = {vm: now_s + 40 for vm, (host, _) in vms.items() if host == name} | ends_s
        live = {vm for vm in vms if now_s < ends_s.get(vm, now_s + 1)}
        guests = tuple(
            Guest(
                name=vm, uuid=vm, is_live=vm in live, is_stopping=vm in ends_s, replicas=ReplicaMachines(replicas & on)
            )
            for vm, (_, replicas) in vms.items()
        )
        known = Situation(roles=roles, others=(), stopping=frozenset(rules), guests=guests)
        known = replace(known, voters={name: name in on for name in voters})
        for name in sorted(on & rules.keys()):
            successors = frozenset(order[order.index(name) + 1 : len(rules)]) & on
            decision = rules[name].decide(replace(known, successors=successors), now_s)
            ends_s = dict.fromkeys(decision.shut_down, now_s + 40) | ends_s
            if decision.needed != FOR_SLOW_GUESTS and not any(vms[vm][0] == name for vm in live):
                on.remove(name)
        for vm in live:
            assert vms[vm][1] & on, f"{vm} has lost its disk"
            assert 2 * len(on.intersection(voters)) > len(voters), f"{vm} has lost the quorum"
        now_s += 4 if live else 200
        assert now_s < count * interval_s + 600


def stored(values):
    return {
        key: KeyValue(key.encode(), value, revision, revision, 1, 0) for revision, (key, value) in enumerate(values)
    }


def behind_on_b(*resyncing):
    """Return the records of running VMs whose only complete replica is on "a". Each is being resynced, or is not."""
    values = {records.SERVERS + it: DiskServer(name=f"s{it}", pool="p", address="", host=it) for it in "ab"}
    for number, is_resyncing in enumerate(resyncing):
        name = f"vm{number}"
        disk = Copies(vm=name, uuid=name, pool="p", epoch=1, server="sa", holders=("sa", "sb"))
        values[records.COPIES + disk.disk] = replace(disk, replica="sb" if is_resyncing else "")
        values[records.OWNERS + name] = Owner(uuid=name, generation=1, phase=Phase.RUNNING, host="c")
    return stored((key, msgspec.json.encode(it)) for key, it in values.items())


@pytest.mark.parametrize(("is_resyncing", "asked_s"), [(True, 1200 + PATIENCE_S), (False, PATIENCE_S)])
def test_an_outdated_replica_does_not_replace_the_last_complete_one(is_resyncing, asked_s):
    situation = replace(ALONE, guests=stop_records.guests_in(behind_on_b(is_resyncing), {"c"}))
    assert course(situation, Intent.POWER_OFF) == (asked_s, asked_s + PATIENCE_S - 1)


@pytest.mark.parametrize("intent", Intent)
def test_the_supervisor_and_the_agent_both_wait_for_a_resync_that_is_queued_behind_another(intent):
    view, rule = behind_on_b(True, False), StopRule("a", intent, 0)
    situation = replace(ALONE, guests=stop_records.guests_in(view, {"c"}))
    decisions = {rule.decide(situation, now_s) for now_s in range(0, 1200, 10)}
    assert decisions == {Decision(FOR_SLOW_GUESTS, ("vm0", "vm1"))}
    remaining = remaining_work("a", InventoryReader().read(view), replica_status_in(view), [])
    assert remaining == Remaining([], ["vm0", "vm1"], is_busy=True)


def kept_until_s(rule, situation, from_s=0):
    return next(now_s for now_s in range(from_s, 2000) if not rule.decide(situation, now_s).needed_by)


@pytest.mark.parametrize(("is_resyncing", "waits_s"), [(True, 1200), (False, PATIENCE_S)])
@pytest.mark.parametrize("intent", Intent)
def test_the_only_current_replica_of_an_idle_vm_waits_while_a_resync_is_possible(intent, is_resyncing, waits_s):
    situation = replace(ALONE, guests=stop_records.guests_in(behind_on_b(is_resyncing), ()))
    assert kept_until_s(StopRule("a", intent, 0), situation) == waits_s
    both = replace(situation, stopping=frozenset("ab"), successors=frozenset("b"))
    assert kept_until_s(StopRule("a", intent, 0), both) == 0


@pytest.mark.parametrize(("outage_s", "waits_s"), [(2, 0), (40, AFTER_OUTAGE_S)])
def test_a_machine_stays_after_an_outage_until_its_primary_would_have_dropped_the_secondaries(outage_s, waits_s):
    situation = replace(ALONE, guests=(replace(DB, is_live=False, replicas=placed("ab", holders="ab")),))
    rule = StopRule("a", Intent.POWER_OFF, 0)
    assert not rule.decide(replace(situation, has_quorum=False), 1).needed
    assert kept_until_s(rule, situation, outage_s) == outage_s + waits_s
    assert AFTER_OUTAGE_S >= 2 * SETTLE_S


def test_a_disk_that_no_other_machine_holds_does_not_wait_for_the_resyncs_of_others():
    guests = (*stop_records.guests_in(behind_on_b(True), {"c"}), replace(DB, replicas=placed("a", holders="a")))
    rule = StopRule("a", Intent.POWER_OFF, 0)
    assert [rule.decide(replace(ALONE, guests=guests), now_s).shut_down for now_s in (0, PATIENCE_S)] == [(), ("u",)]


@pytest.mark.parametrize(
    ("phase", "disk", "is_live"),
    [
        (Phase.FENCING, {"server": "offline"}, False),
        (Phase.FENCING, {}, True),
        (Phase.FENCING, {"server": "offline", "deleted": True}, True),
        (Phase.RUNNING, {"server": "offline"}, True),
    ],
)
def test_a_vm_on_a_live_host_is_down_only_while_it_waits_for_a_built_in_disk_to_start(phase, disk, is_live):
    (guest,) = guests_with(phase, **disk)
    assert (guest.is_live, guest.may_resume) == (is_live, False)


@pytest.mark.parametrize(
    ("disk", "is_replicated"),
    [
        ({"holders": ("sa",)}, False),
        ({"holders": ("sa", "sb")}, True),
        ({"holders": ("sa", "sb"), "backend": "Ceph"}, False),
    ],
)
def test_a_disk_counts_as_replicated_if_another_server_holds_it(disk, is_replicated):
    assert [it.is_replicated for it in guests_with(Phase.RUNNING, **disk)] == [is_replicated]


def guests_with(phase, **changes):
    """Return the guests of a store with one VM on the live host "c", whose disk's record has these changes."""
    disk = replace(Copies(vm="db", uuid="u", pool="p", epoch=1, server="sa"), **changes)
    owner = Owner(uuid="u", generation=1, phase=phase, host="c")
    values = {
        records.SERVERS + "a": DiskServer(name="sa", pool="p", address="", host="a"),
        records.COPIES + disk.disk: disk,
        records.OWNERS + "db": owner,
        records.ALIVE + "c": records.HostLease(incarnation="1"),
        "other/db": owner,
    }
    view = stored((key, msgspec.json.encode(it)) for key, it in values.items())
    assert stop_records.leased_hosts(view) == {"c"}
    return stop_records.guests_in(view, {"c"})


def test_the_supervisor_and_the_vm_plane_read_each_others_records():
    disk = Copies(vm="db", uuid="u", pool="p", epoch=1, server="sa", replica="sb", in_sync=True, newcomer="sc")
    values = {records.SERVERS + it: DiskServer(name=f"s{it}", pool="p", address="", host=it) for it in "abc"}
    values[records.SERVERS + "d"] = DiskServer(name="sd", pool="p", address="", host="d", stands_in_for="sa")
    values[records.COPIES + disk.disk] = replace(disk, holders=("sa", "sb"))
    values[records.OWNERS + "db"] = Owner(uuid="u", generation=1, phase=Phase.STOPPING, host="h")
    values[records.ALIVE + "h"] = records.HostLease(incarnation="1")
    stops = [(MACHINE_STOPS + "z", stop_records.encode_stop(["u"])), (MACHINE_STOPS + "a", b"{}")]
    view = stored(
        [*((key, msgspec.json.encode(it)) for key, it in values.items()), *stops, (records.OWNERS + "x", b"")]
    )
    assert all(key.startswith(stop_records.PREFIXES) for key in view)
    expected = replace(DB, replicas=placed("abd", joining="c", holders="abd"), is_stopping=True)
    assert stop_records.guests_in(view, stop_records.leased_hosts(view)) == (expected,)
    assert (stop_records.stop_order(view), shutdowns_in(view)) == (["z", "a"], {"u": "z"})


@pytest.mark.parametrize(
    ("jobs", "intent"),
    [
        ("412 plasma.service stop  running\n377 poweroff.target start waiting\n", Intent.POWER_OFF),
        ("377 reboot.target  start waiting\n412 plasma.service stop  running\n", Intent.REBOOT),
        ("412 plasma.service restart running\n", Intent.REBOOT),
        ("412 plasma.service stop running\n9 cron.service restart running\n", Intent.SERVICE_STOP),
        ("412 plasma.service stop running\n380 shutdown.target start waiting\n", Intent.UNKNOWN),
        ("", Intent.UNKNOWN),
    ],
)
def test_the_jobs_of_systemd_tell_a_reboot_from_a_power_off(jobs, intent):
    assert intent_of(jobs) is intent
