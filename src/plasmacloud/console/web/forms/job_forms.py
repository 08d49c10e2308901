"""The forms for backup jobs and snapshot jobs."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from plasmacloud.backup.jobs.model import Job, jobs_in, snapshot_jobs_in
from plasmacloud.base.errors import ConfigError
from plasmacloud.console.web.forms import choices
from plasmacloud.console.web.forms.model import ARGUMENT, Field, Form, Kind, Target, Values, subject
from plasmacloud.console.web.page_context import PageContext

_JOB: Final = subject("job", in_project=False)
_ON_CLUSTER: Final[dict[str, Any]] = {"action": "cluster.change", "target": Target.CLUSTER}


def selected_vms(scene: PageContext, job: Job) -> list[str]:
    """Return the VMs that a job names, under their current names, including those that are missing now."""
    specs = (vm.spec for vm in scene.snapshot.inventory.vms.values() if vm.spec is not None)
    return list(map(scene.hidden.redact_text, job.settings.with_current_vms(specs, job.settings).vms or ()))


def _list(name: str, label: str, flag: str, **more: Any) -> Field:
    return Field(name, label, Kind.LIST, f"--{flag}", f"--remove-{flag}", body=name, **more)


def _forms(noun: str, words: str, read: Callable[[Any], Sequence[Job]], about: str, *own: Field) -> Iterator[Form]:
    schedules, ticks = "02:30, hourly, mon..fri 21:00 or monthly", "Tick none to include all VMs, also future ones."
    fields = (
        Field("at", "Schedule", option="--at", body="at", required=True, help=f"For example {schedules}."),
        Field("time_zone", "Time zone", option="--time-zone", body="time_zone", empty="UTC"),
        _list("vms", "VMs", "vm", choices=choices.vms, checklist=True, help=ticks),
        _list("projects", "Projects", "in-project", empty="all", advanced=True),
        _list("tags", "Tags", "tag", empty="any", advanced=True),
        *own,
        Field("keep", f"Latest and daily {noun}s to keep", Kind.NUMBER, "--keep", body="keep", default="14"),
        Field("keep_weekly", f"Weekly {noun}s to keep", Kind.NUMBER, "--keep-weekly", body="keep_weekly"),
        Field("keep_monthly", f"Monthly {noun}s to keep", Kind.NUMBER, "--keep-monthly", body="keep_monthly"),
    )

    def current(scene: PageContext, values: Values) -> Values:
        job = next((it for it in read(scene.view) if it.name == values.get("job") and scene.sees_cluster), None)
        if job is None:
            raise ConfigError(f"There is no {noun} job {values.get('job', '')!r}")
        stored = {each.name: getattr(job.settings, each.name) for each in fields}
        stored |= {"vms": tuple(selected_vms(scene, job)), "time_zone": job.settings.zone}
        return {name: "\n".join(value) if isinstance(value, tuple) else str(value) for name, value in stored.items()}

    route = f"/v1/{noun}-jobs/{{job}}"
    yield Form(
        command=f"{words} create",
        button="Create job",
        title=f"Create a {noun} job",
        about=about,
        route=f"POST {route}",
        fields=(Field("job", "Name", option=ARGUMENT, required=True), *fields),
        done=f"Created the {noun} job {{job}}",
        **_ON_CLUSTER,
    )
    yield Form(
        command=f"{words} set",
        button="Edit",
        title=f"Edit the {noun} job {{job}}",
        route=f"PATCH {route}",
        fields=(_JOB, *(replace(each, default="") for each in fields)),
        current=current,
        by_item=True,
        done=f"Saved the {noun} job {{job}}",
        **_ON_CLUSTER,
    )
    yield Form(
        command=f"{words} run",
        button="Run now",
        title=f"Run the {noun} job {{job}}",
        route=f"POST {route}/run",
        fields=(_JOB,),
        done="Requested a run of {job}",
        **_ON_CLUSTER,
    )
    yield Form(
        command=f"{words} delete",
        button="Delete",
        title=f"Delete the {noun} job {{job}}",
        warning=f"The job takes no more {noun}s. Its existing {noun}s stay, and are no longer pruned.",
        route=f"DELETE {route}",
        fields=(_JOB,),
        done=f"Deleted the {noun} job {{job}}",
        **_ON_CLUSTER,
    )


JOB_FORMS: Final = (
    *_forms(
        *("backup", "backup job", jobs_in, "Without filters, it covers all that the restore of a lost cluster needs."),
        _list("exclude_disks", "Excluded disks", "exclude-disk", advanced=True),
        Field(
            "destination",
            "Destination",
            option="--destination",
            body="destination",
            empty="default",
            choices=choices.destinations,
        ),
    ),
    *_forms(
        "snapshot", "vm snapshot job", snapshot_jobs_in, "Snapshots stay on the VM's drives, so they are no backup."
    ),
)
