"""Each check of ``cluster-year`` passes for an uneventful year, and fails for the fault that it exists to find."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from plasmacloud.guests.linux import Commit, DiskReport, TransactionRange
from plasmacloud.guests.linux.data_volume import RINGS, RingReport, VolumeReport
from plasmacloud.guests.scribe import BOOT_SECTOR, SLOW_BOOT_SECTOR
from plasmacloud.lab.report.html.trends import trend_charts
from plasmacloud.lab.targets.cluster.storm.consoles import Consoles
from plasmacloud.lab.targets.cluster.storm.journal import Journal
from plasmacloud.lab.targets.cluster.year.calendar import MONTHLY, PARTS, YEARLY, events_of
from plasmacloud.lab.targets.cluster.year.checks import GAUGES, judge_year, trend_of
from plasmacloud.lab.targets.cluster.year.deployment import next_bug_fix_release
from plasmacloud.lab.targets.cluster.year.layout import layout_problem
from plasmacloud.lab.targets.cluster.year.observations import Event, YearObservations
from plasmacloud.lab.targets.cluster.year.reference_vm import NAME, ReferenceVm, replica_problems
from plasmacloud.lab.targets.cluster.year.store_usage import count_keys, overfull_histories
from plasmacloud.lab.targets.cluster.year.suite import WitnessYear
from plasmacloud.lab.targets.cluster.year.witness import verdict_problem

RULES = {
    "restraint/restart": "restarts",
    "restraint/full-copy": "full-copies",
    "data/replica": "data",
    "truth/may-die": "truth",
    "healing/return": "healing",
    "leftovers/trim": "leftovers",
}


@pytest.fixture
def journal(tmp_path):
    journal = Journal(tmp_path)
    journal.observations.commands = 100
    for rule in RULES:
        journal.check(rule, "")
    return journal


@pytest.fixture
def year():
    events = [Event(month, name, 1) for month in range(1, 13) for name in events_of(month, 12, PARTS)]
    return YearObservations(
        events=[*events, Event(12, "power-cut", 1)],
        usage={name: [100.0] * 12 for name in GAUGES},
        limits=dict.fromkeys(("store history", "task history", "certificate", "backup retention", "VM quota"), 3),
        failovers_ms={"web0": 9000},
    )


def objections(journal, year, parts=PARTS):
    checks = judge_year(journal.observations, year, 12, parts, 10_000)
    return {check.name: check.verdict.value for check in checks if check.verdict.value != "PASS"}


def test_an_uneventful_year_passes(journal, year):
    assert objections(journal, year) == {}


def test_no_check_passes_without_evidence(tmp_path):
    checks = judge_year(Journal(tmp_path).observations, YearObservations(), 12, PARTS, 10_000)
    assert {check.verdict.value for check in checks} == {"INCONCLUSIVE"}


@pytest.mark.parametrize("rule", RULES)
def test_a_finding_of_the_model_fails_its_check(journal, year, rule):
    journal.check(rule, "a violation")
    assert objections(journal, year) == {RULES[rule]: "FAIL"}


def test_a_repeated_command_fails_the_year(journal, year):
    journal.intervene("`plasma host balance` fails")
    assert objections(journal, year) == {"commands": "FAIL"}


def test_one_slow_failover_fails_the_year(journal, year):
    year.failovers_ms["web1"] = 10_001
    assert objections(journal, year) == {"power-cut": "FAIL"}


def test_a_missing_event_measurement_or_limit_is_inconclusive(journal, year):
    del year.events[20]
    year.usage["memory"][11] = 0
    year.limits["store history"] = 2
    assert objections(journal, year) == dict.fromkeys(("calendar", "memory", "limits"), "INCONCLUSIVE")


@pytest.mark.parametrize("gauge", GAUGES)
def test_steady_growth_of_any_resource_fails(journal, year, gauge):
    year.usage[gauge] = [100 + 10 * month for month in range(12)]
    assert objections(journal, year) == {gauge: "FAIL"}


@pytest.mark.parametrize(
    "values", [[10, 40, 70, 90, *[100] * 8], [*[100] * 11, 300], [80, 120] * 6], ids=["warm-up", "outlier", "sawtooth"]
)
def test_usage_that_levels_off_passes(journal, year, values):
    year.usage["files"] = values
    assert objections(journal, year) == {}


@pytest.mark.parametrize("months", [1, 5, 12, 36])
def test_a_run_of_any_length_has_each_yearly_event_once(months):
    events = [event for month in range(1, months + 1) for event in events_of(month, months, PARTS)]
    assert sorted(events) == sorted([*YEARLY, *MONTHLY * months])


def test_a_year_with_a_witness_is_inconclusive_until_the_witness_is_replaced(journal, year):
    assert objections(journal, year, WitnessYear.parts) == {"calendar": "INCONCLUSIVE"}
    year.events.append(Event(3, "replace-witness", 1))
    assert objections(journal, year, WitnessYear.parts) == {}


@pytest.mark.parametrize("dispensable", [("h1", "h2", "w"), ()], ids=["whole", "witness-lost"])
@pytest.mark.parametrize("kind", ["zones", "hosts"])
def test_one_wrong_verdict_on_a_room_or_its_server_is_a_problem(dispensable, kind):
    is_whole = bool(dispensable)
    rooms = [{"name": name, "alive": True, "may_die": is_whole} for name in ("room-a", "room-b")]
    status = {
        "zones": [*rooms, {"name": "witness", "alive": is_whole, "may_die": True}],
        "hosts": [{"name": name, "may_die": is_whole} for name in ("h1", "h2")],
    }
    assert not verdict_problem(status, dispensable)
    status[kind][0]["may_die"] = not is_whole
    assert verdict_problem(status, dispensable)


def test_a_history_counts_as_one_key_but_must_keep_its_limit():
    keys = ["vmc/v1/vms/web", "vmc/v1/moves/db/1", *(f"vmc/v1/moves/web/{number}" for number in range(21))]
    assert count_keys(keys) == {"vmc/v1/vms": 1, "vmc/v1/moves": 2}
    assert list(overfull_histories(keys[:-1])) == []
    assert list(overfull_histories(keys)) == ["vmc/v1/moves/web/ has 21 entries, but its limit is 20"]


@pytest.mark.parametrize(
    ("on_disk", "on_volume", "problem"),
    [
        ({"fsck_ok": False}, {}, "damaged file system"),
        ({"wrong_payloads": 1}, {}, "damaged database"),
        ({"transactions": (TransactionRange(1, 5, 1),)}, {}, "lacks 1 acknowledged transactions"),
        ({}, {"damaged_extents": (3,)}, "cold data"),
        ({}, {"rings": (RingReport(RINGS[0], ()),)}, "lacks 1 acknowledged blocks"),
    ],
)
def test_damage_to_the_reference_vm_is_reported(on_disk, on_volume, problem):
    commits = [Commit(number, 1) for number in range(1, 7)]
    disk = DiskReport(fsck_ok=True, fsck_output="", integrity="ok", transactions=(TransactionRange(1, 6, 1),))
    volume = VolumeReport((RingReport(RINGS[0], (Commit(5, 1),)),))
    assert list(replica_problems(commits, disk, volume)) == []
    (reported,) = replica_problems(commits, replace(disk, **on_disk), replace(volume, **on_volume))
    assert problem in reported


@pytest.mark.parametrize(("old", "new"), [("7.2.22", "7.2.23"), ("10.0.9", "10.0.1")])
def test_a_qemu_update_changes_only_the_bug_fix_number(old, new):
    program = b"\x7fELF QEMU emulator version %s (Debian)\0"
    assert next_bug_fix_release(program % old.encode()) == (program % new.encode(), new)


def test_the_slow_scribe_differs_only_in_its_interval():
    assert [pair for pair in zip(BOOT_SECTOR, SLOW_BOOT_SECTOR, strict=True) if len(set(pair)) > 1] == [(9, 36)]


@pytest.mark.parametrize(("months", "limits"), [(1, 0), (12, 1)])
def test_a_chart_shows_every_month_and_the_limit_of_a_whole_year(months, limits):
    html = str(trend_charts([trend_of("memory", [500.0] * months)]))
    assert (html.count("h0"), html.count('class="lim"')) == (months, limits)


@pytest.mark.parametrize(
    ("h1", "h2", "problem"), [("ac", "bd", ""), ("ab", "cd", "group"), ("acd", "b", "could take c")]
)
def test_a_shared_host_or_an_uneven_load_is_a_layout_problem(h1, h2, problem):
    specs = {vm: {"cpus": 1, "memory_mib": 32, "spread": "dns" if vm in "ab" else ""} for vm in "abcd"}
    common = {"state": "ready", "cpus": 2, "memory_mib": 4096, "memory_taken_mib": 0}
    hosts = [
        {"name": name, "vms": list(vms), "cpus_taken": len(vms), **common} for name, vms in (("h1", h1), ("h2", h2))
    ]
    text = layout_problem(hosts, specs)
    assert problem in text if problem else not text


def test_the_linux_guests_clean_shutdown_is_counted_once(tmp_path):
    (log := tmp_path / f"h1/host/vms/{NAME}-0123abcd.console").parent.mkdir(parents=True)
    log.write_bytes(b"BOOT 1 found transaction 0 of boot 0.\r\nSHUTDOWN clean.\r\n")
    storm = Mock(consoles=Consoles(tmp_path), disks={NAME: Mock(uuid="0123abcd")}, deployment=Mock(directory=tmp_path))
    reference = ReferenceVm(storm)
    for _ in range(2):
        reference.read_console()
    assert storm.consoles.guest("0123abcd").shutdowns == 1
