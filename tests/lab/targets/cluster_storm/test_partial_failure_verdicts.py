"""How the lab measures and judges the cases of ``partial-failures``."""

from datetime import UTC, datetime

import pytest

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError
from plasmacloud.guests.scribe import Report, disk_content
from plasmacloud.lab.targets.cluster.partial_failures.cases import CASES, chosen_cases
from plasmacloud.lab.targets.cluster.partial_failures.outcome import Outcome, judge_outcome
from plasmacloud.lab.targets.cluster.partial_failures.scene import Scene
from plasmacloud.lab.targets.cluster.partial_failures.stalls import StallMeter
from plasmacloud.lab.targets.cluster.partial_failures.suite import PartialFailures
from plasmacloud.lab.targets.cluster.storm.consoles import Consoles
from plasmacloud.lab.targets.cluster.storm.faults import FAULTS
from plasmacloud.lab.targets.cluster.storm.faults.machines import expire_certificate


def test_every_case_uses_a_fault_of_the_storm():
    assert [name for name, case in CASES.items() if case.fault not in FAULTS] == []
    assert PartialFailures.default_trials == len(CASES)


def test_the_only_option_selects_cases_in_order_and_suggests_a_name():
    assert chosen_cases(["link-down,power-cut", "link-down"]) == ["link-down", "power-cut"]
    with pytest.raises(ConfigError, match="no case 'broken-qmu'") as refusal:
        chosen_cases(["broken-qmu"])
    assert "broken-qemu" in refusal.value.hint


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({}, "PASS"),
        ({"named_s": 15.1}, "FAIL"),
        ({"named_s": None}, "FAIL"),
        ({"named_s": None, "must_be_named": False}, "PASS"),
        ({"stall_s": 30.1}, "FAIL"),
        ({"stall_s": 4.1, "stall_threshold": "failover_max_s"}, "FAIL"),
        ({"problems": ["vm1 was restarted"]}, "FAIL"),
        ({"not_run": "swtpm is not installed"}, "INCONCLUSIVE"),
        ({"not_run": "the cluster was not ready", "problems": ["vm1 is failed"]}, "FAIL"),
    ],
)
def test_a_case_passes_only_if_it_ran_and_kept_every_limit(changes, verdict):
    fields = {"must_be_named": True, "stall_threshold": "stall_max_s", "named_s": 15, "stall_s": 30} | changes
    assert judge_outcome(Outcome("broken-qemu", **fields), PartialFailures.thresholds).verdict.value == verdict


def test_a_stall_counts_from_the_fault_and_also_before_it_ends():
    meter = StallMeter(100)
    meter.observe({"a": 90, "b": 101}, 101)
    meter.observe({"a": 103, "b": 103}, 103)
    assert meter.longest_s == 3
    meter.observe({"a": 104, "b": 103}, 110)
    assert meter.longest_s == 7


def test_one_statement_must_name_both_the_machine_and_the_cause():
    scene = Scene(None, "h2", "vm1", "h2", "h2", {}, None)
    advice = [{"subject": "h1", "says": "cannot start QEMU"}]
    scene.status = {"sentence": "h2 must not die", "advice": advice, "conditions": [], "hosts": []}
    assert not scene.find_statement(CASES["broken-qemu"].cause)
    advice[0]["subject"] = "h2"
    assert scene.find_statement(CASES["broken-qemu"].cause) == "h2 cannot start QEMU"


def test_without_a_console_all_but_the_last_record_of_each_boot_count_as_acknowledged(tmp_path):
    (disks := tmp_path / "h1/pool/disks").mkdir(parents=True)
    (disks / "web-0123abcd.raw").write_bytes(disk_content(0, (7, 7, 7, 9)))
    consoles = Consoles(tmp_path)
    guest = consoles.guest("0123abcd")
    consoles.read()
    assert not guest.unjudged
    with consoles.following_replicas():
        consoles.read()
    assert guest.unjudged == [Report(7, 2, 0, 7, 0, 0), Report(9, 3, 0, 7, 3, 7)]


def test_an_expired_certificate_keeps_its_key_hosts_and_issuer(tmp_path):
    pki.init_authority(tmp_path)
    valid = pki.issue(tmp_path, "h1", ["10.0.0.1"])
    key = pki.key_digest(valid.path)
    expire_certificate(valid.path, tmp_path)
    expired = pki.read_certificate(valid.path)
    assert expired.days_left(datetime.now(UTC)) < 0
    assert (expired.hosts, pki.key_digest(valid.path)) == (valid.hosts, key)
    assert pki.verify_issued(tmp_path, expired)
