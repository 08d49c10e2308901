"""When a backup job runs, and what it selects."""

import pytest
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.operations.backup.jobs.model import BackupJob, JobSettings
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
