"""The model of the cluster storm accepts correct histories and names each kind of violation."""

import json

import pytest

from plasmacloud.guests.scribe import Report
from plasmacloud.lab.targets.cluster.storm.cleanup import refers_to
from plasmacloud.lab.targets.cluster.storm.inventory import Replicas, with_replaced_disks
from plasmacloud.lab.targets.cluster.storm.model.causes import Causes, Harm
from plasmacloud.lab.targets.cluster.storm.model.disks import (
    DATA,
    ROOT,
    Disk,
    History,
    Volume,
    between,
    mismatch,
    wrong_sizes,
)
from plasmacloud.lab.targets.cluster.storm.model.facts import Facts, unexplained_by_restore

FIRST, SECOND, THIRD = 11, 33, 55


class Guest:
    """A disk whose first boot has written ten records to each volume."""

    def __init__(self):
        self.history, self.disk = History(), Disk("uuid", {ROOT: Volume(), DATA: Volume()})
        assert self.reports(FIRST, 10) == self.reports(FIRST, 10, drive=1) == []

    def reports(self, boot, length, *, booted_at=(0, 0), drive=0, reads=None):
        report = Report(boot, length, drive, boot if reads is None else reads, *booted_at)
        self.history.add(report)
        return [rule for rule, _ in self.disk.follow([report], self.history)]


@pytest.mark.parametrize(("length", "rules"), [(9, ["data/wrong-at-boot"]), (10, []), (11, [])])
def test_a_boot_must_find_the_acknowledged_writes_and_may_find_the_one_in_flight(length, rules):
    guest = Guest()
    assert guest.reports(SECOND, 20, booted_at=(length, FIRST)) == rules
    assert guest.disk.volumes[ROOT].lost == len(rules)


def test_a_log_of_the_right_length_from_another_disk_is_wrong():
    assert Guest().reports(SECOND, 20, booted_at=(10, THIRD)) == ["data/wrong-at-boot"]


def test_a_replaced_guest_may_report_late_but_only_what_its_successor_found():
    guest = Guest()
    guest.reports(SECOND, 20, booted_at=(11, FIRST))
    assert guest.reports(FIRST, 11) == []
    assert guest.reports(FIRST, 12) == ["data/two-writers"]


def test_a_guest_must_read_its_own_write():
    assert Guest().reports(FIRST, 11, reads=0) == ["data/stale-read"]


def test_a_new_volume_must_be_blank():
    guest = Guest()
    guest.disk.volumes[DATA] = Volume()
    assert guest.reports(SECOND, 10, booted_at=(10, FIRST), drive=1) == ["leftovers/inherited-data"]


def test_a_late_report_about_a_deleted_volume_is_not_expected_of_its_successor():
    guest = Guest()
    guest.disk.delete_volume(DATA)
    guest.disk.volumes[DATA] = Volume()
    assert guest.reports(FIRST, 11, drive=1) == []
    assert mismatch((), guest.disk.capture()[DATA]) == ""
    assert guest.reports(SECOND, 12, booted_at=(11, FIRST), drive=1) == ["leftovers/inherited-data"]


def test_an_acknowledged_rollback_stays_promised_until_a_guest_boots_from_it():
    guest = Guest()
    snapshot = guest.disk.capture()
    guest.reports(FIRST, 20)
    guest.disk.roll_back(snapshot, acknowledged=True)
    assert guest.reports(SECOND, 25, booted_at=(20, FIRST)) == []
    assert guest.disk.volumes[ROOT].promised
    assert guest.reports(THIRD, 12, booted_at=(10, FIRST)) == []
    assert not guest.disk.volumes[ROOT].promised


def test_a_rollback_of_only_one_volume_is_a_mixture():
    guest = Guest()
    snapshot = guest.disk.capture()
    guest.reports(FIRST, 20)
    guest.reports(FIRST, 20, drive=1)
    guest.disk.roll_back(snapshot, acknowledged=False)
    assert guest.reports(SECOND, 10, booted_at=(10, FIRST)) == []
    assert guest.reports(SECOND, 20, booted_at=(20, FIRST), drive=1) == ["data/mixed-moments"]


def test_a_copy_may_be_from_any_moment_of_its_request_even_across_a_restart():
    guest = Guest()
    before = guest.disk.capture()
    guest.reports(FIRST, 15)
    guest.reports(SECOND, 20, booted_at=(15, FIRST))
    spans, log = between(before, guest.disk.capture())[ROOT], (FIRST,) * 15 + (SECOND,) * 15
    assert [length for length in range(30) if not mismatch(log[:length], spans)] == list(range(10, 23))
    assert mismatch(log[:7], spans) == "has 7 records and lacks 3 acknowledged writes"


def test_missing_effects_and_leftovers_are_distinguished_and_reported_once():
    facts = Facts()
    facts.apply({"vm/web": "running", "vm/web/group/ssh": True, "vm/web2": "running"})
    facts.apply(facts.removal("vm/web"))
    facts.apply({"vm/web": "stopped"})
    observed = {"vm/web": "running", "vm/web/group/ssh": True, "vm/web2": "running"}
    assert [rule for rule, _ in facts.reconcile(observed)] == ["truth/vm", "leftovers/vm-group"]
    assert not list(facts.reconcile(observed))


@pytest.mark.parametrize(
    ("causes", "restart", "copy"),
    [
        (Causes(), False, False),
        (Causes([(Harm.SILENCES, ["h1"], 2)]), False, False),
        (Causes([(Harm.SILENCES, ["h1"], 14)]), True, True),
        (Causes([(Harm.POWER_CUT, ["h2"], 14)]), False, True),
        (Causes([(Harm.KILLS_GUESTS, ["h1"], 1)]), True, False),
        (Causes([(Harm.DAMAGES_STORAGE, ["h1"], 1)]), False, True),
        (Causes(started={"uuid"}, moved={"another"}), True, False),
        (Causes(starved=True), True, True),
    ],
)
def test_only_a_sufficient_cause_justifies_a_restart_or_a_full_copy(causes, restart, copy):
    assert causes.justify_restart("uuid", ["h1"], "host lost") is restart
    assert causes.justify_copy("uuid") is copy


CABLE, SWITCH = Harm.DISCONNECTS, Harm.DISCONNECTS | Harm.SHARED


@pytest.mark.parametrize(
    ("faults", "delay_s", "restart"),
    [
        ([(CABLE, 10)], 15, False),
        ([(CABLE, 10)], 0, True),
        ([(CABLE, 16)], 15, True),
        ([(SWITCH, 155)], 15, False),
        ([(SWITCH, 155)], 0, True),
        ([(SWITCH, 30), (CABLE, 10)], 15, True),
        ([(CABLE, 3), (Harm.SILENCES_HOST, 6)], 15, True),  # A frozen keeper may be killed, which is evidence.
    ],
)
def test_an_outage_of_the_network_within_the_restart_delay_justifies_no_restart(faults, delay_s, restart):
    causes = Causes([(harm, ["h1"], seconds) for harm, seconds in faults], restart_delay_s=delay_s)
    assert causes.justify_restart("uuid", ["h1"], "host lost") is restart


@pytest.mark.parametrize(
    ("harm", "host", "quiet_s", "restart"),
    [(CABLE, "h1", 1, True), (CABLE, "h1", 60, False), (CABLE, "h2", 1, False), (Harm.POWER_CUT, "h1", 1, False)],
)
def test_a_recent_absence_of_the_same_incarnation_justifies_an_earlier_restart(harm, host, quiet_s, restart):
    spent_s = Causes([(harm, [host], 12)], restart_delay_s=15).spent_after(20)
    spent_s = Causes(restart_delay_s=15, spent_s=spent_s).spent_after(quiet_s)
    causes = Causes([(CABLE, ["h1"], 10)], restart_delay_s=15, spent_s=spent_s)
    assert causes.justify_restart("uuid", ["h1"], "host lost") is restart


def test_starvation_does_not_excuse_a_crash():
    assert not Causes(starved=True).justify_restart("uuid", ["h1"], "ended by itself")


def test_a_disk_is_replaced_by_a_move_or_by_a_restore_under_its_name():
    old = Replicas("web-1", 1, ("h1",), {}, False, since_ns=1)
    assert with_replaced_disks({"u": old}, {"u": old._replace(epoch=2)}) == set()
    for latest in (old._replace(disk="web-move-1"), old._replace(since_ns=2)):
        assert with_replaced_disks({"u": old}, {"u": latest}) == {"u"}


@pytest.mark.parametrize(
    ("server", "is_leftover"),
    [
        ({"scrub": {"last": {"skipped": ["disk web-4df9167c: its server does not respond"]}}}, False),
        ({"scrub": {"damage": [{"subject": {"kind": "disk", "name": "web-4df9167c"}}]}}, True),
        ({"scrub": None, "resyncs": {"web-4df9167c": {}}}, True),
    ],
)
def test_a_server_may_name_a_deleted_disk_only_in_the_result_of_a_scrub(server, is_leftover):
    assert refers_to("v1/servers/default/h2", json.dumps(server).encode(), ["4df9167c"]) == is_leftover


def test_a_snapshot_must_have_a_size_that_was_requested_for_each_volume():
    sizes = Disk("uuid", {ROOT: Volume(sizes={3, 4}), DATA: Volume(sizes={0, 2})}).sizes()
    assert wrong_sizes(sizes, {ROOT: 3}) == wrong_sizes(sizes, {ROOT: 4, DATA: 2}) == ""
    assert wrong_sizes(sizes, {ROOT: 5, DATA: 2}) == "the root volume has 5 bytes, not 3 or 4"
    assert wrong_sizes(sizes, {DATA: 2}) == "the root volume has 0 bytes, not 3 or 4"


def test_a_restored_store_must_have_the_settings_of_its_backup_or_the_latest_ones():
    def problems(observed):
        backed_up, latest = {"image/a": True, "vm/1/memory": 32}, {"image/a": True, "vm/1/memory": 48}
        return [problem.split()[0] for problem in unexplained_by_restore(observed, backed_up, latest)]

    assert problems({"image/a": True, "vm/1/memory": 32}) == problems({"image/a": True, "vm/1/memory": 48}) == []
    assert problems({"image/b": True, "vm/1/memory": 40}) == ["image/a", "image/b", "vm/1/memory"]
