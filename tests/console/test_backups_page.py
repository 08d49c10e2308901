"""The Backups page and the overview show what `plasma backup status` would."""

import re

import msgspec
import pytest
from project_scenes import seen_by, two_projects

from plasmacloud.backup.catalog.entries import entry_of, place_digest
from plasmacloud.backup.jobs.model import JOBS, BackupJob, JobSettings
from plasmacloud.backup.records import ACCESS, REPORTS, RUNNERS, USAGE, Backup, MachineAccess, Report, Trial, Usage
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.dialog import render_dialog
from plasmacloud.console.web.pages import draw

NAS, WEB = "/mnt/nas", "vms/web@shop"


class Cluster:
    """A scheduler on h1, a job that selects ``db@shop``, and a manual backup of ``web@shop``."""

    def __init__(self):
        self.story = two_projects()
        self.put, snapshot = self.story.cluster.put, self.story.snapshot()
        self.now_ns = snapshot.now_ns
        self.put(ACCESS + "h1", MachineAccess(machine="h1", problems={NAS: ""}, announces=True))
        self.job()
        self.back_up(WEB, snapshot.inventory.vms["web@shop"].spec.uuid)

    def job(self, **state):
        settings = JobSettings(at="02:30", vms=("db@shop",))
        self.put(JOBS + "nightly", BackupJob(name="nightly", id="1", settings=settings, created_ns=1, **state))

    def back_up(self, source, identity):
        stored = {"machine": "h1", "release": "", "size_bytes": 1, "sha256": "", "trial": Trial(at_ns=1, took_s=1)}
        entry = entry_of(NAS, source, [Backup(name="vm-1", taken_ns=self.now_ns, identity=identity, **stored)])
        self.put(entry.keys[0], entry)

    def start_scheduler(self):
        self.put(RUNNERS + "h1", msgspec.Raw(b""))

    def text(self, part, *, row="", user="root", path="/backups"):
        html = next(
            each for each in str(draw(path, seen_by(self.story, user)).top[part]).split("<tr")[::-1] if row in each
        )
        return " ".join(re.sub(r"<[^>]*>", " ", html).split())


@pytest.fixture
def cluster():
    return Cluster()


@pytest.mark.parametrize("user", ["root", "owner"])
def test_a_manual_backup_counts_although_no_job_selects_the_vm(cluster, user):
    assert re.search(r"UTC . recent", cluster.text("backups", row="web@shop", user=user))
    assert "never no backup yet" in cluster.text("backups", row="db@shop", user=user)


def test_a_failed_run_shows_wherever_the_backups_do(cluster):
    cluster.start_scheduler()
    assert cluster.text("backups", path="/") == ""
    assert "reached by 1 machine" in cluster.text("destinations")
    cluster.job(problem="read-only", finished_ns=cluster.now_ns)
    failure = {"problem": "read-only", "aborted_ns": cluster.now_ns + 1}
    cluster.put(REPORTS + "job/nightly", Report(machine="job/nightly", folder=NAS, others={WEB: 1}, **failure))
    assert "Backups are failing . Job nightly: failed: read-only" in cluster.text("backups", path="/")
    assert "Backups are failing" in cluster.text("verdict")
    assert "failed: nightly" in cluster.text("destinations")
    assert "failing read-only" in cluster.text("backups", row="web@shop")
    assert "failing the last attempt has failed" in cluster.text("backups", row="web@shop", user="owner")


def test_without_a_scheduler_no_job_is_due_and_no_destination_is_reached(cluster):
    cluster.job(requested_ns=cluster.now_ns)
    for text in (cluster.text("jobs"), cluster.text("destinations"), cluster.text("backups", path="/")):
        assert "no machine runs backups" in text
    cluster.start_scheduler()
    assert "due or running" in cluster.text("jobs")


def test_space_and_locks_are_shown_to_administrators(cluster):
    until_ns = 4102444800 * 10**9
    sources = {"store": (1 << 20, until_ns), WEB: (3 << 30, until_ns)}
    cluster.put(
        USAGE + place_digest(NAS), Usage(measured_ns=1, used_bytes=4 << 30, free_bytes=5 << 30, sources=sources)
    )
    assert re.search(r"4.0 GiB used, 5.0 GiB free.* 2100-01-01", cluster.text("destinations"))
    assert "3.0 GiB 2100-01-01" in cluster.text("backups", row="web@shop")
    assert "GiB" not in cluster.text("backups", row="web@shop", user="owner")


def test_a_deleted_vm_can_be_picked_for_a_restore(cluster):
    cluster.back_up("vms/gone@rival", "1234")
    assert cluster.text("deleted-vms").endswith("Restore Delete all")
    for user, is_offered in (("root", True), ("owner", False)):
        assert (
            "gone@rival" in render_dialog(FORMS["vm backup restore"], seen_by(cluster.story, user), {})
        ) == is_offered
