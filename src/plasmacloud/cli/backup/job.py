"""`plasma backup job` and `plasma vm snapshot job`: the scheduled jobs that are stored in the cluster."""

import time
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, Final, NamedTuple
from zoneinfo import ZoneInfo

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.confirmation import send_confirmed
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import Decorator, is_default, option, options
from plasmacloud.cli.common.output import emit, print_result, safe, table
from plasmacloud.identity.api_paths import at


class _Kind(NamedTuple):
    """A kind of job. ``noun`` is what it takes, and ``example`` holds options for the help."""

    noun: str
    words: str
    example: str

    @property
    def has_destination(self) -> bool:
        return self.noun == "backup"

    def path(self, *below: str) -> str:
        return at(f"{self.noun}-jobs", *below)


_LISTS: Final = {
    "vms": ("vm", "NAME", "Select only these VMs, as NAME or NAME@PROJECT."),
    "projects": ("in-project", "NAME", "Select only VMs of these projects."),
    "tags": ("tag", "TAG", "Select only VMs that have any of these tags."),
    "exclude_disks": ("exclude-disk", "[VM/]DISK", "Leave out this disk's data."),
}


def _setting_options(kind: _Kind, *, new: bool) -> Iterator[Decorator]:
    yield option("--at", required=new, metavar="SCHEDULE", help="Such as 02:30, hourly, 'mon..fri 21:00' or monthly.")
    yield option("--time-zone", metavar="NAME", help="The schedule's time zone, such as Europe/Berlin. Initially UTC.")
    for field, (flag, metavar, text) in _LISTS.items():
        if field != "exclude_disks" or kind.has_destination:
            yield option(
                f"--{flag}", field, multiple=True, metavar=metavar, help=text + " Adds to the list." * (not new)
            )
            if not new:
                yield option(
                    f"--remove-{flag}", f"removed_{field}", multiple=True, metavar=metavar, help="Remove from the list."
                )
    if kind.has_destination:
        yield option("--destination", default="", metavar="NAME", help="One of the cluster's destinations.")
    counts = {
        "keep": (1, 14, f"Keep this many latest {kind.noun}s, and the last one of as many days."),
        "keep-weekly": (0, 0, f"Weekly {kind.noun}s to keep."),
        "keep-monthly": (0, 0, f"Monthly {kind.noun}s to keep."),
    }
    for flag, (least, default, text) in counts.items():
        yield option(f"--{flag}", type=click.IntRange(min=least), default=default, show_default=new, help=text)


def _given(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {field: value for field, value in fields.items() if not is_default(field)}


def _report(settings: CloudSettings, saved: dict[str, Any], verb: str) -> None:
    for warning in saved["warnings"]:
        errors.say(f"warning: {warning}")
    rules = saved["settings"]
    zone = rules.get("time_zone") or "UTC"
    filters = (("vms", "named"), ("projects", "in"), ("tags", "tagged"))
    selection = "".join(f" {word} {' or '.join(rules[field])}" for field, word in filters if rules.get(field))
    selection = f"all VMs{selection}" if selection or "destination" not in rules else "everything"
    sentence = (
        f"{verb} the job {saved['name']}, which selects {selection} and has the schedule {rules['at']} {zone}; "
        f"its next run is on {datetime.fromtimestamp(saved['next_ns'] / 1e9, ZoneInfo(zone)):%a %F %R %Z}"
    )
    print_result(saved, settings.output, sentence)


def _change(settings: CloudSettings, kind: _Kind, name: str, given: dict[str, Any], *, yes: bool) -> None:
    from plasmacloud.cli.common.cloud.transport import ApiRefused

    added = {field: given.pop(field) for field in _LISTS if field in given}
    removed = {field: given.pop(key) for field in _LISTS if (key := f"removed_{field}") in given}
    patch, path = given | {"add": added, "remove": removed}, kind.path(name)
    try:
        saved = send_confirmed(lambda it: settings.call("PATCH", path, dict, patch, query={"yes": it}), yes=yes)
    except ApiRefused as refused:
        if refused.kind != "not-found" or "at" not in given or removed:
            raise
        _report(settings, settings.call("POST", path, dict, given | added), "created")
    else:
        _report(settings, saved, "changed")


def _list(settings: CloudSettings, kind: _Kind) -> None:
    from plasmacloud.backup.jobs.model import Job, ListedJob

    jobs: list[Any] = settings.call("GET", kind.path(), list[ListedJob] if kind.has_destination else list[Job])
    if settings.output != "table":
        emit(jobs, settings.output)
        return
    rows = [
        [
            each.name,
            safe(each.when),
            safe(", ".join(each.settings.projects)) or ("-" if each.settings.vms else "all"),
            safe(", ".join(each.settings.tags)) or "any",
            *([safe(each.settings.destination) or "default"] if kind.has_destination else []),
            safe(each.describe(time.time_ns(), each.obstacle if kind.has_destination else "")),
        ]
        for each in jobs
    ]
    table(["JOB", "SCHEDULE", "PROJECTS", "TAGS", *["DESTINATION"] * kind.has_destination, "STATE"], rows)
    for each in jobs:
        if each.settings.vms:
            click.echo(safe(f"{each.name} selects only: {', '.join(each.settings.vms)}"))


def _group_of(kind: _Kind) -> click.Group:
    def example(text: str) -> str:
        return examples(f"plasma {kind.words} {text}")

    everything = "everything that a restore from nothing needs" if kind.has_destination else "all VMs"
    about = f"Manage scheduled {kind.noun}s. A job without filters covers {everything}."
    group = LazyGroup("job", lazy={}, help=about, epilog=example("create nightly --at 02:30"))
    job_argument = click.argument("name", metavar="JOB")

    @group.command("list", epilog=example("list -o yaml"))
    @cloud_command
    def list_jobs(settings: CloudSettings) -> None:
        """List the jobs with the results of their last runs."""
        _list(settings, kind)

    @group.command(epilog=example(f"create shop {kind.example}"))
    @options(job_argument, *_setting_options(kind, new=True))
    @cloud_command
    def create(settings: CloudSettings, name: str, **fields: Any) -> None:
        """Create JOB, without running it now."""
        _report(settings, settings.call("POST", kind.path(name), dict, _given(fields)), "created")

    @group.command("set", epilog=example("set nightly --at 03:30 --remove-vm test"))
    @options(job_argument, *_setting_options(kind, new=False))
    @option("--yes", is_flag=True, help=f"Confirm that a shorter retention deletes {kind.noun}s.")
    @cloud_command
    def set_job(settings: CloudSettings, name: str, yes: bool, **fields: Any) -> None:
        """Change the given settings of JOB, and keep all others. With --at, a missing job is created."""
        if not (given := _given(fields)):
            raise click.UsageError("specify at least one setting to change")
        _change(settings, kind, name, given, yes=yes)

    @group.command(epilog=example("run nightly"))
    @job_argument
    @cloud_command
    def run(settings: CloudSettings, name: str) -> None:
        """Request a run of JOB now, without waiting for it."""
        requested = settings.call("POST", kind.path(name, "run"), object)
        print_result(requested, settings.output, f"requested a run of {name}; see `plasma task list`")

    @group.command(
        help=f"Delete JOB. Its {kind.noun}s stay, and are no longer pruned.", epilog=example("delete nightly")
    )
    @job_argument
    @cloud_command
    def delete(settings: CloudSettings, name: str) -> None:
        settings.call("DELETE", kind.path(name), object)
        print_result({"name": name}, settings.output, f"deleted the {kind.noun} job {name}")

    return group


job: Final = _group_of(_Kind("backup", "backup job", "--at 02:30 --in-project shop --exclude-disk scratch"))
snapshot_job: Final = _group_of(_Kind("snapshot", "vm snapshot job", "--at hourly --in-project shop --keep 6"))
