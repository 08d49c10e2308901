"""When a backup job runs, and what it selects."""

from datetime import datetime

import pytest
from msgspec.structs import replace

from plasmacloud.backup.coverage import find_uncovered
from plasmacloud.backup.jobs.calendar import Calendar
from plasmacloud.backup.jobs.model import BackupJob, JobSettings, TableSettings
from plasmacloud.backup.records import Report
from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.records import VmSpec, Volume

HOUR = 3600 * 10**9


@pytest.mark.parametrize(
    ("state", "now", "due"),
    [
        ({}, 25, 0),
        ({}, 26, 26),
        ({}, 75, 74),
        ({"requested_ns": 5 * HOUR}, 6, 5),
        ({"due_ns": 26 * HOUR}, 49, 0),
        ({"due_ns": 26 * HOUR, "finished_ns": 27 * HOUR, "problem": "full"}, 27, 0),
        ({"due_ns": 26 * HOUR, "finished_ns": 27 * HOUR, "problem": "full"}, 28, 26),
        ({"due_ns": 9000 * HOUR}, 27, 26),
    ],
)
def test_a_job_is_due_daily_on_request_and_after_a_failure(state, now, due):
    job = BackupJob(name="a", id="1", settings=JobSettings(at="02:00"), created_ns=3 * HOUR, **state)
    assert job.pending_ns(now * HOUR) == due * HOUR


def test_a_vm_must_match_both_the_projects_and_the_tags():
    settings = JobSettings(at="2:00", projects=("shop",), tags=("a", "b"), exclude_disks=("x", "db@shop/y", "web/z"))
    spec = VmSpec(name="db@shop", uuid="", image="", tags=("b",), volumes=tuple(Volume(name=name) for name in "xyz"))
    assert [settings.selects(each) for each in (spec, replace(spec, name="db"), replace(spec, tags=()))] == [
        True,
        False,
        False,
    ]
    assert settings.excluded_disks(spec) == ("x", "y")


@pytest.mark.parametrize("fields", [{"at": "24:00"}, {"at": "noon"}, {"at": "1:00", "exclude_disks": ("db/root",)}])
def test_invalid_settings_are_refused(fields):
    with pytest.raises(ConfigError):
        JobSettings(**fields).check()


def utc_ns(text):
    return int(datetime.fromisoformat(f"2027-{text}Z").timestamp()) * 10**9


@pytest.mark.parametrize(
    ("at", "runs"),
    [
        ("02:30", ["03-27 01:30", "03-28 01:30", "03-29 00:30"]),  # Berlin skips this time on 28 March,
        ("02:30", ["10-30 00:30", "10-31 00:30", "11-01 01:30"]),  # and repeats it on 31 October.
        ("hourly", ["03-28 00:00", "03-28 01:00", "03-28 02:00"]),
        ("hourly", ["10-30 23:00", "10-31 00:00", "10-31 01:00", "10-31 02:00"]),
        ("Mon-Fri 21:00", ["01-07 20:00", "01-08 20:00", "01-11 20:00"]),
        ("sat, sunday */12:15", ["01-02 23:15", "01-03 11:15", "01-08 23:15"]),
        ("monthly 3:00", ["03-01 02:00", "04-01 01:00"]),
        ("*-*~1 12:00", ["01-31 11:00", "02-28 11:00"]),
        ("sun *-*-1..7 12:00", ["01-03 11:00", "02-07 11:00"]),
    ],
)
def test_a_job_runs_exactly_once_at_each_local_time(at, runs):
    expected, started = [*map(utc_ns, runs)], []
    job = BackupJob(
        name="a", id="1", settings=JobSettings(at=at, time_zone="Europe/Berlin"), created_ns=expected[0] - 1
    )
    for now_ns in sorted(run + minutes * HOUR // 60 for run in expected for minutes in (-1, 0, 1, 60, 61)):
        if now_ns <= expected[-1] and (due_ns := job.pending_ns(now_ns)):
            started.append(now_ns)
            job = replace(job, due_ns=due_ns)
    assert started == expected
    assert [job.settings.calendar.next_ns(run) for run in expected[:-1]] == expected[1:]


@pytest.mark.parametrize(
    "arguments", [("",), ("2:60",), ("*/0:00",), ("*-*-32",), ("daily", "Mars"), ("daily", "../x")]
)
def test_an_invalid_schedule_or_time_zone_is_refused(arguments):
    with pytest.raises(ConfigError):
        Calendar(*arguments)


def test_moving_a_job_to_a_time_that_has_passed_does_not_start_it():
    job = BackupJob(name="a", id="1", settings=JobSettings(at="02:00"), created_ns=1, due_ns=26 * HOUR)
    job = job.edited(JobSettings(at="05:00"), 30 * HOUR)
    assert [job.pending_ns(now * HOUR) for now in (30, 53)] == [0, 53 * HOUR]


def test_unknown_projects_and_disks_get_a_warning():
    settings = JobSettings(at="2:00", projects=("shop", "shpo"), exclude_disks=("x", "db@shop/x", "y"))
    spec = VmSpec(name="db@shop", uuid="", image="", volumes=(Volume(name="x"),))
    assert [*settings.warnings({"shop"}, [spec])] == ["there is no project 'shpo'", "no selected VM has the disk 'y'"]


def test_a_vm_of_a_monthly_job_is_not_overdue_after_a_week():
    reports = [
        Report(machine=at, folder="", every_s=Calendar(at).period_s(HOUR), others={f"vms/{at}": HOUR})
        for at in ("monthly", "daily")
    ]
    assert find_uncovered({"vms/monthly": 0, "vms/daily": 0}, reports, (), 7 * 24 * HOUR) == ["vms/daily"]


def test_a_table_runs_often_but_takes_only_sources_that_are_older_than_its_interval_or_a_request():
    table = TableSettings(place="/nas", every_s=6 * 3600)
    job = BackupJob(name="a", id="1", settings=JobSettings(at=""), created_ns=1, table=table, due_ns=20 * HOUR)
    assert [job.pending_ns(now) for now in (20 * HOUR + 1, 21 * HOUR + 1)] == [0, 21 * HOUR]
    assert job.since_ns(21 * HOUR) == 15 * HOUR
    assert job.turn_of(19 * HOUR) == job.turn_of(23 * HOUR) != job.turn_of(25 * HOUR)
    job = replace(job, requested_ns=20 * HOUR + 5)
    assert job.pending_ns(20 * HOUR + 9) == job.since_ns(21 * HOUR) == job.turn_of(21 * HOUR) == 20 * HOUR + 5
