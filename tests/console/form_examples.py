"""Example values for every form, on a cluster in memory."""

import msgspec
import pytest
from project_scenes import seen_by, two_projects

from plasmacloud.backup.jobs.model import JOBS, SNAPSHOT_JOBS_PREFIX, BackupJob, Job, JobRules, JobSettings
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.model import YES, Entry, Field, Form, Kind

STORY = two_projects()
RULES = {"at": "02:30", "vms": ("web@shop", "deleted"), "tags": ("db",), "keep": 30, "keep_monthly": 12}
STORY.cluster.put(JOBS + "shop", BackupJob(name="shop", id="1", settings=JobSettings(**RULES), created_ns=1))
STORY.cluster.put(SNAPSHOT_JOBS_PREFIX + "shop", Job(name="shop", id="2", settings=JobRules(**RULES), created_ns=1))
SCENE = seen_by(STORY, "root")
IN_SHOP = msgspec.structs.replace(SCENE, project="shop")
BY_NAME = {"project": "shop", "mtu": "1400", "id": "migrate/web@shop", "sha256": "0" * 64, "subnet": "10.9.0.0/24"}
BY_KIND = {Kind.NUMBER: "2", Kind.BYTES: "3GiB", Kind.MEBIBYTES: "3GiB", Kind.SECONDS: "1h", Kind.CHECKBOX: YES}
BY_KIND |= {Kind.DECIMAL: "0.5", Kind.MEGABITS: "1Gbit"}
EACH_FORM = pytest.mark.parametrize("form", FORMS.values(), ids=list(FORMS))


def example(form: Form, field: Field) -> str:
    if field.name in BY_NAME and form.command != "token delete":
        return BY_NAME[field.name]
    if field.has_commas:
        return "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 43
    if isinstance(field.choices, tuple) and field.choices:
        return field.choices[-1]
    if form.command == "quota set" and field.kind is Kind.LIST:
        return "user"
    if field.kind is Kind.FIXED:
        return (
            "lan@shop"
            if form.command in ("network set", "network delete")
            else "web@shop"
            if field.in_project
            else "shop"
        )
    return {**BY_KIND, Kind.LIST: "one\ntwo"}.get(field.kind, "other")


def filled(form: Form, *, completely: bool) -> Entry:
    """Return the form with a value in every field, or only in those that need one."""
    needed = [each for each in form.fields if completely or each.required or each.kind is Kind.FIXED]
    values = {each.name: example(form, each) for each in needed}
    before = form.current(SCENE, values) if form.current is not None else {}
    return Entry(form, SCENE, {**before, **values}, before)
