"""The VMs of a host without a lease restart on evidence, or after patience."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from vm_cluster import Cluster

from plasmacloud.vmc.controller.next_step import Rules
from plasmacloud.vmc.controller.observed_times import Moment
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.controller.restart.absences import Absences, LastBeacon, Observer, Outage
from plasmacloud.vmc.controller.restart.rule import Absence, Beacon, Reason, Reply, restart_time
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import (
    RESTART_DELAY_KEY,
    SUSPENSION_KEY,
    FailoverSettings,
    RestartDelay,
    Suspension,
)
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.records import HostLinks, HostRecord, HostSetup, Phase
from plasmacloud.vmc.service.what_if import outlook

DEFAULT, PROMPT = FailoverSettings(), FailoverSettings(restart_delay_s=0)
DARK = {"had_redundant_links": True, "reply": Reply.SILENT_ALONE}


@pytest.mark.parametrize(
    ("facts", "default_s", "reason", "prompt_s"),
    [
        ({}, 15, Reason.DELAY, 0.2),
        ({"reply": Reply.SILENT_ALONE}, 15, Reason.DELAY, 0.2),
        ({"confirmed_dead": True, "shared_outage_s": 0}, 0, Reason.CONFIRMED, 0),
        ({"reply": Reply.REFUSES}, 0.2, Reason.KEEPER_GONE, 0.2),
        ({"reply": Reply.REFUSES, "shared_outage_s": 0}, 0.2, Reason.KEEPER_GONE, 0.2),
        ({"reply": Reply.REFUSES, "shared_outage_s": 0, "observer_started_s": -2}, 60, Reason.SHARED_OUTAGE, 60),
        ({"reply": Reply.REFUSES, "beacon": Beacon.DISTRESS}, 15, Reason.DELAY, 0.2),
        ({"reply": Reply.REFUSES, "beacon": Beacon.UNHEARD}, 15, Reason.DELAY, 0.2),
        ({"spent_s": 9}, 6, Reason.DELAY, 0.2),
        ({"spent_s": 15}, 0.2, Reason.DELAY, 0.2),
        ({"spent_s": 15, "shared_outage_s": 0}, 60, Reason.SHARED_OUTAGE, 60),
        (DARK, 0.2, Reason.LINKS_SILENT, 0.2),
        (DARK | {"beacon": Beacon.DISTRESS}, 15, Reason.DELAY, 0.2),
        (DARK | {"beacon": Beacon.UNHEARD}, 15, Reason.DELAY, 0.2),
        (DARK | {"reply": Reply.ANSWERS}, 15, Reason.DELAY, 0.2),
        (DARK | {"reply": Reply.SILENT}, 15, Reason.DELAY, 0.2),
        (DARK | {"is_alone": False}, 15, Reason.DELAY, 0.2),
        (DARK | {"observer_started_s": -4}, 15, Reason.DELAY, 0.2),
        (DARK | {"observer_rejoined_s": -3}, 15, Reason.DELAY, 2),
        (DARK | {"shared_outage_s": -3}, 57, Reason.SHARED_OUTAGE, 57),
    ],
)
def test_the_time_of_a_restart_with_the_default_delay_and_with_none(facts, default_s, reason, prompt_s):
    absence = Absence(since_s=0, **{"beacon": Beacon.CEASED} | facts)
    assert restart_time(absence, DEFAULT, Rules()) == (default_s, reason)
    assert restart_time(absence, PROMPT, Rules()).at_s == prompt_s


def test_a_long_lease_leaves_time_for_its_early_end_and_a_reconnection():
    assert restart_time(Absence(since_s=0), FailoverSettings(lease_s=12, restart_delay_s=0), Rules()).at_s == 2 + 3


_PAST = st.just(-math.inf) | st.floats(-100, 100)
ABSENCES = st.builds(
    Absence,
    since_s=st.just(0.0),
    confirmed_dead=st.just(False),
    had_redundant_links=st.booleans(),
    is_alone=st.booleans(),
    reply=st.sampled_from(Reply),
    beacon=st.sampled_from(Beacon),
    spent_s=st.floats(0, 100),
    reachable_again_s=_PAST,
    shared_outage_s=_PAST,
    observer_rejoined_s=_PAST,
    observer_started_s=_PAST,
)


@given(ABSENCES, st.integers(0, 3600), st.sampled_from((0, 2, 15)))
def test_only_evidence_shortens_the_delay_and_only_a_suspension_waits_forever(absence, delay_s, lease_s):
    settings = FailoverSettings(lease_s=lease_s, restart_delay_s=delay_s)
    at_s, _ = restart_time(absence, settings, Rules())
    is_dark = absence.had_redundant_links and absence.is_alone and absence.reply is Reply.SILENT_ALONE
    assert 0 < at_s <= 100 + max(60, delay_s)
    has_ceased = absence.beacon is Beacon.CEASED
    assert at_s >= delay_s - absence.spent_s or (has_ceased and (absence.reply is Reply.REFUSES or is_dark))
    assert at_s >= absence.shared_outage_s + 60 or (has_ceased and absence.reply is Reply.REFUSES)
    assert restart_time(absence, replace(settings, suspension=Suspension()), Rules()).at_s == math.inf


class Room(Cluster):
    """A new cluster with the VM web on h1, and the controller on h2. It gets ``reply`` and ``beacon``."""

    def __init__(self, hosts=3, *, delay_s=None, nics=("eno1",)):
        self.reply, self.outage = Reply.SILENT_ALONE, None
        self.beacon = LastBeacon(ago_s=4.0, links=len(nics), is_distress=False)
        super().__init__(hosts, alike=True)
        self.store.delete(RESTART_DELAY_KEY)
        if delay_s is not None:
            self.put(RESTART_DELAY_KEY, RestartDelay(delay_s=delay_s))
        for host in self.lives:
            self.set_record(host, links=HostLinks(nics, segment="1" if len(nics) > 1 else ""))
        self.launch("web")
        self.settle()
        self.generation = self.owner("web").generation

    def set_record(self, host, **fields):
        record = records.decode_record(self.store.view[records.HOSTS + host].value, HostRecord)
        self.put(records.HOSTS + host, replace(record, **fields))

    def observe(self, absences, observer=None, settings=DEFAULT):
        """Let these `Absences` see the cluster, and return their delays."""
        view, now = self.store.view, Moment(self.now_s, 0)
        return absences.observe(view, InventoryReader().read(view), settings, observer or self._observer(), now)

    def new_controller(self):
        self.controller = Controller("h2", observer=self._observer, probe=self._probe)
        return self.controller

    def _observer(self):
        ago_s = self.now_s - self.outage[1] if self.outage else math.inf
        outage = self.outage and Outage(self.outage[0], ago_s)
        return Observer(rejoined_ago_s=ago_s, outage=outage, last_beacon=lambda _: self.beacon)

    def _probe(self, absent, _others):
        assert None not in absent.values()
        return dict.fromkeys(absent, self.reply)

    def reboot_switch(self, *returning):
        """All keepers give up their leases, which the store extends, and these hosts replace theirs in time."""
        self.outage = self.store.revision, self.now_s + 30
        self.now_s += 30.1
        for host in returning:
            self.lease(host)

    def has_restarted(self, after_s):
        self.settle(after_s)
        return self.owner("web").generation != self.generation

    def restarts_after(self, wait_s):
        return not self.has_restarted(wait_s - 0.15) and self.has_restarted(0.2)


def test_a_host_that_returns_within_the_delay_has_all_of_it_again_after_ten_times_as_long():
    room = Room()
    for _ in range(5):
        room.lose("h1")
        assert not room.has_restarted(14.9)
        room.lease("h1")
        assert not room.has_restarted(150)
    assert room.where() == {"web": "running h1"}
    room.lose("h1")
    assert room.restarts_after(15)


def test_the_absences_of_a_host_whose_link_flaps_add_up():
    room = Room()
    room.lose("h1")
    assert not room.has_restarted(8)
    room.lease("h1")
    assert not room.has_restarted(10)
    room.lose("h1")
    assert room.restarts_after(15 - 8 + 1)


def test_the_absences_of_one_host_do_not_count_against_another():
    room = Room()
    room.launch("db")
    room.settle()
    room.lose(other := room.owner("db").host)
    room.settle(14)
    room.lease(other)
    room.lose("h1")
    assert room.restarts_after(15)


def test_a_host_that_has_booted_again_has_the_whole_delay():
    room = Room()
    room.lose("h1")
    assert not room.has_restarted(14)
    room.drain("h2")
    room.drain("h3")
    room.boot("h1")
    room.settle()
    room.undrain("h2")
    assert room.where() == {"web": "running h1"}
    room.generation = room.owner("web").generation
    room.lose("h1")
    assert room.restarts_after(15)


@pytest.mark.parametrize("excuse", ["suspension", "switch reboot"])
def test_an_absence_that_is_not_the_hosts_fault_leaves_it_the_whole_delay(excuse):
    room = Room()
    if excuse == "suspension":
        room.put(SUSPENSION_KEY, Suspension())
    else:
        room.reboot_switch("h2", "h3")
    room.lose("h1")
    assert not room.has_restarted(40)
    room.lease("h1")
    room.store.delete(SUSPENSION_KEY)
    room.settle(25)
    room.lose("h1")
    assert room.restarts_after(15)


@pytest.mark.parametrize("reply", [Reply.REFUSES, Reply.SILENT_ALONE])
@pytest.mark.parametrize("beacon", [None, LastBeacon(0.1, 2, is_distress=True), LastBeacon(60, 2, is_distress=False)])
def test_probes_are_no_evidence_unless_routine_beacons_ended_with_the_lease(reply, beacon):
    room = Room(nics=("a", "b"))
    room.reply, room.beacon = reply, beacon
    room.lose("h1")
    assert room.restarts_after(15)


@pytest.mark.parametrize(("nics", "heard"), [(("a", "b"), 1), (("a",), 2)])
def test_silence_is_no_evidence_unless_two_links_worked_and_carried_beacons(nics, heard):
    room = Room(nics=nics)
    room.beacon = room.beacon._replace(links=heard)
    room.lose("h1")
    assert room.restarts_after(15)


@pytest.mark.parametrize(("cluster_s", "host_s", "is_lost"), [(0, 3, False), (0, 30, True), (30, 3, True)])
def test_the_last_beacon_of_a_dead_host_may_be_as_old_as_its_lease(cluster_s, host_s, is_lost):
    room = Room()
    room.reply, room.beacon = Reply.REFUSES, LastBeacon(35, 1, is_distress=False)
    room.set_record("h1", setup=HostSetup(physical_mib=1, lease_s=host_s, stop_timeout_s=1))
    room.lose("h1")
    absences = Absences("h2", Rules(), room._probe)
    for _ in range(2):
        room.observe(absences, settings=FailoverSettings(lease_s=cluster_s))
        room.now_s += 1
    assert ("h1" in absences.lost) is is_lost


def test_a_refusal_on_a_loopback_address_needs_no_beacons():
    room = Room()
    room.reply, room.beacon = Reply.REFUSES, None
    room.set_record("h1", console="127.0.0.1:7390")
    room.lose("h1")
    assert room.restarts_after(0.2)


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_host_without_a_record_loses_its_vms_after_the_delay(is_drained):
    room = Room()
    room.reply = Reply.REFUSES
    for key in [key for key in room.store.view if "h1" in key.split("/")]:
        room.store.delete(key)
    if is_drained:
        room.drain("h1")
    room.lose("h1")
    assert ("h1" in InventoryReader().read(room.store.view).hosts) is is_drained
    assert room.restarts_after(15)


def test_a_host_whose_lease_is_unreadable_is_not_absent():
    room, absences = Room(), Absences("h2", Rules())
    room.store.put(records.ALIVE + "h1", b"?")
    room.observe(absences)
    assert not absences.missing


def test_a_host_is_probed_only_while_it_is_awaited_and_the_first_reply_is_collected_soon():
    def probe(absent, others):
        asked.append(([name for name, _ in absent], [record.name for record in others]))
        return dict.fromkeys(absent, Reply.SILENT) if len(asked) > 1 else {}

    room, absences, asked = Room(4), Absences("h2", Rules(), probe), []
    room.lose("h1", "h4")
    assert [min(room.observe(absences)) for _ in range(2)] == [0.05, 0.5]
    room.observe(absences, settings=FailoverSettings(suspension=Suspension()))
    room.now_s += 15
    room.observe(absences)
    assert asked == 2 * [(["h1"], ["h2", "h3"])]


@pytest.mark.parametrize(
    ("observer", "lost", "expected"),
    [
        (Observer(), ["h1"], False),
        (Observer(), ["h1", "h3"], True),
        (Observer(uptime_s=1), [], True),
        (Observer(rejoined_ago_s=1), [], True),
        (Observer(rejoined_ago_s=59, outage=Outage(1, 59)), [], True),
        (Observer(rejoined_ago_s=61, outage=Outage(1, 61)), [], False),
    ],
)
def test_the_cluster_is_recovering_after_a_shared_outage_or_one_of_the_controllers_host(observer, lost, expected):
    room, absences = Room(), Absences("h2", Rules())
    room.launch("db")
    room.launch("mail")
    room.settle()
    room.lose(*lost)
    room.observe(absences, observer)
    assert absences.is_recovering(observer, Moment(room.now_s, 0)) is expected


def test_a_machine_whose_firewall_stops_rejecting_at_the_last_moment_gets_time_for_its_lease():
    room = Room()
    room.reply, room.beacon = Reply.REFUSES, LastBeacon(0.1, 1, is_distress=True)
    room.lose("h1")
    room.settle(14)
    room.reply = Reply.ANSWERS
    assert room.restarts_after(5)


@pytest.mark.parametrize(
    ("nics", "reply", "wait_s"),
    [(("a",), Reply.REFUSES, 0.2), (("a", "b"), Reply.SILENT_ALONE, 0.2), (("a", "b"), Reply.ANSWERS, 15)],
)
def test_a_new_controller_finds_the_same_evidence(nics, reply, wait_s):
    room = Room(nics=nics)
    room.reply = reply
    room.lose("h1")
    room.new_controller()
    assert room.restarts_after(wait_s)


def test_a_host_that_has_booted_again_ends_the_delay():
    room = Room()
    room.lose("h1")
    assert not room.has_restarted(5)
    room.boot("h1")
    assert room.has_restarted(0)


def test_a_machine_that_answers_at_the_last_moment_gets_time_for_its_lease():
    room = Room()
    room.lose("h1")
    room.settle(14)
    room.reply = Reply.ANSWERS
    assert room.restarts_after(5)


def test_a_machine_that_has_answered_all_along_gets_no_extra_time():
    room = Room(delay_s=0)
    room.reply = Reply.ANSWERS
    room.lose("h1")
    assert room.restarts_after(0.2)


def test_a_machine_gets_the_time_for_its_lease_only_once():
    room = Room()
    room.beacon = LastBeacon(0.1, 1, is_distress=True)
    room.lose("h1")
    for room.reply, lasts_s in ((Reply.SILENT, 1), (Reply.ANSWERS, 1), (Reply.REFUSES, 12)):
        room.settle(lasts_s)
    room.reply = Reply.ANSWERS
    assert room.restarts_after(1)


def test_silence_after_an_answer_is_no_evidence():
    room = Room(nics=("a", "b"))
    room.reply = Reply.ANSWERS
    room.lose("h1")
    room.settle(1)
    room.reply = Reply.SILENT_ALONE
    assert room.restarts_after(14)


def test_redundant_links_are_no_evidence_if_another_host_fell_silent_too():
    room = Room(5, nics=("a", "b"))
    room.launch("db")
    room.settle()
    room.lose("h1", room.owner("db").host)
    assert room.restarts_after(15)


def test_a_host_that_is_confirmed_dead_does_not_weaken_the_evidence_against_another():
    room = Room(5, nics=("a", "b"))
    room.launch("db")
    room.settle()
    room.lose("h1", other := room.owner("db").host)
    room.put(records.DEATHS + other, records.ConfirmedDeath(operator="ann", reason="fire"))
    absences = Absences("h3", Rules(), room._probe)
    for _ in range(2):
        room.observe(absences)
        room.now_s += 1
    assert absences.lost.keys() == {"h1", other}


@pytest.mark.parametrize(("delay_s", "wait_s"), [(15, 60), (0, 60), (90, 90 + 3)])
def test_a_late_host_gets_its_time_after_a_switch_reboot_also_under_a_new_controller(delay_s, wait_s):
    room = Room(delay_s=delay_s, nics=("a", "b"))
    room.reboot_switch("h2", "h3")
    room.settle(3)
    room.lose("h1")
    assert not room.has_restarted(17)
    if delay_s != 90:
        room.new_controller()
    assert not room.has_restarted(wait_s - 20.5)
    assert room.has_restarted(0.6)


@pytest.mark.parametrize(("delay_s", "wait_s"), [(15, 15), (0, 0.2)])
def test_a_host_that_has_returned_from_a_shared_outage_gets_only_the_delay(delay_s, wait_s):
    room = Room(delay_s=delay_s)
    room.reboot_switch("h1", "h2", "h3")
    room.settle(12)
    room.lose("h1")
    assert room.restarts_after(wait_s)


def test_a_port_that_forwards_only_for_a_moment_after_a_switch_reboot_has_not_returned():
    room = Room()
    room.reboot_switch("h1", "h2", "h3")
    room.settle(5)
    room.lose("h1")
    assert room.restarts_after(54.9)


def test_a_host_that_was_already_absent_gets_its_time_after_a_switch_reboot():
    room = Room()
    room.lose("h1")
    room.settle(10)
    room.reboot_switch("h2", "h3")
    assert room.restarts_after(59.9)


def test_an_outage_of_the_controllers_own_host_is_not_a_shared_one():
    room = Room()
    room.lose("h2")
    room.reboot_switch("h2")
    room.lose("h1")
    assert room.restarts_after(15)


@pytest.mark.parametrize("have_expired", [False, True])
def test_an_outage_is_shared_if_all_leases_or_none_have_expired(have_expired):
    room = Room()
    room.lose("h1", *(("h2", "h3") if have_expired else ()))
    room.reboot_switch(*(("h2", "h3") if have_expired else ()))
    assert room.restarts_after(59.9)


def test_the_wait_after_a_shared_outage_ends_although_the_controllers_host_never_regains_its_lease():
    room, absences = Room(), Absences("h2", Rules())
    observer = Observer(rejoined_ago_s=0, outage=Outage(room.store.revision, 0))
    room.lose("h1")
    for step_s, lost in ((0, []), (59, []), (2, ["h1"])):
        room.now_s += step_s
        room.observe(absences, observer)
        assert list(absences.lost) == lost


def test_an_absence_that_the_controller_saw_in_an_earlier_term_does_not_count():
    room = Room()
    room.lose("h1")
    room.decide()
    room.lease("h1")
    room.controller.absences.note_lease("h1", room.store.revision)
    room.now_s += 3600
    room.lose("h1")
    assert room.restarts_after(15)


def test_a_migrated_guest_outlasts_the_start_timeout_on_a_host_that_returns():
    room = Room(delay_s=120)
    room.order("web", migrations=1)
    while room.owner("web").phase is not Phase.STARTING:
        room.work()
        room.decide()
    target, room.generation = room.owner("web").host, room.owner("web").generation
    room.lose(target)
    assert not room.has_restarted(100)
    room.lease(target)
    assert not room.has_restarted(0)
    assert room.where() == {"web": f"running {target}"}


@pytest.mark.parametrize(
    ("delay_s", "nics", "wait_s", "clause"),
    [
        (15, ("a",), 15, "about 19 s after a power cut; a second link would shorten that to 4 s"),
        (15, ("a", "b"), 0.2, "about 4 s after a power cut"),
        (0, ("a",), 0.2, "about 4 s after a power cut"),
    ],
)
def test_the_forecast_is_what_the_controller_does(delay_s, nics, wait_s, clause):
    room = Room(delay_s=delay_s, nics=nics)
    (forecast,) = outlook(InventoryReader().read(room.store.view), ["h1"], None).hosts
    assert forecast.restart.clause == f"would restart {clause}"
    room.lose("h1")
    assert room.restarts_after(wait_s)


@pytest.mark.parametrize("other", [HostLinks(("a",)), HostLinks(("a", "b")), HostLinks(("a", "b"), segment="2")])
def test_the_forecast_promises_no_evidence_that_a_possible_controller_would_not_hear(other):
    room = Room(nics=("a", "b"))
    room.set_record("h3", links=other)
    (forecast,) = outlook(InventoryReader().read(room.store.view), ["h1"], None).hosts
    assert forecast.restart.clause == "would restart about 19 s after a power cut"
