"""The backups page: the last verified backup of each VM, the jobs and destinations, and their gaps."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from plasmacloud.backup.catalog.administration import DestinationStatus, destination_statuses, usage_at
from plasmacloud.backup.coverage import sources_of
from plasmacloud.backup.gaps import Setup, backup_machines
from plasmacloud.backup.jobs.model import Job, JobSettings, snapshot_jobs_in
from plasmacloud.backup.records import EXCLUDED_SSE_C, Usage
from plasmacloud.backup.source_states import SourceCoverage, judge_sources
from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import counted, format_size
from plasmacloud.console.web import components, paging, vm_tabs
from plasmacloud.console.web.deleted_vm_backups import deleted_vm_backups, space_cells
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.forms.job_forms import selected_vms
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.vm_backups_panel import NO_DESTINATION, backup_actions
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.operations.health.verdict import Level

_LEVELS: Final = {"recent": Level.PASS, "failing": Level.FAIL, "damaged": Level.FAIL}
_NEUTRAL: Final = ("excluded", "no backup yet")


def backups_page(scene: PageContext) -> Page:
    """Render the VMs that have data, starting with those that lack a recent backup."""
    now, is_admin = scene.snapshot, scene.may_in("cluster.admin", EVERYWHERE)
    setup = Setup.of(scene.view, now.statuses)
    sources = _judge(scene, setup)
    vms = {name: each for each in sources if (name := each.source.removeprefix("vms/")) in now.inventory.vms}
    vms = {name: each for name, each in vms.items() if each.source != name and scene.selects(name)}
    others = [each for each in sources if not each.source.startswith("vms/")] if is_admin and setup.destinations else []
    usages = {each.label: usage_at(scene.view, each.place) for each in setup.destinations if is_admin}
    head = ["last verified backup", "state", *["space", "locked until"] * bool(usages)]
    jobs, snapshot_jobs = setup.jobs, snapshot_jobs_in(scene.view) if scene.sees_cluster else []

    def row(name: str) -> list[Child]:
        return [vm_tabs.tab_link(name, "backups", name), *_cells(scene, vms[name], usages), backup_actions(scene, name)]

    covered = sum(each.state == "ok" for each in vms.values())
    said = f"{covered:,} of {len(vms):,} VMs have a recent backup"
    gaps = _gaps(scene, setup, [*others, *vms.values()]) if is_admin else []
    states = {each.state for each in (*others, *vms.values())} - {"ok", "excluded"}
    is_failing = states & {"failing", "damaged"} or any(job.problem for job in jobs)
    level = Level.FAIL if is_failing else Level.WARN if states or gaps else Level.PASS
    said = f"Backups are failing; {said}" if is_failing else said
    summary = components.status(level, said) if vms or is_failing else None
    restore = actions(
        button(scene, "backup destination create", name="" if "default" in scene.backup_destinations else "default"),
        button(scene, "backup job create", "Add a job") if scene.backup_destinations else None,
        button(scene, "vm snapshot job create", "Schedule snapshots"),
        button(scene, "vm backup restore", "Restore a deleted VM") if scene.backup_destinations else None,
    )
    advice = "Add a job to back up the cluster on a schedule." if scene.sees_cluster and not jobs else ""
    advice = advice if scene.backup_destinations else NO_DESTINATION
    return Page(
        title="Backups",
        at="/backups",
        said=said,
        top={
            "verdict": components.heading("Backups", summary),
            "advice": el("p", advice, class_="empty") if advice else Markup(),
            "gaps": Markup("".join(el("p", components.status(Level.WARN, each)) for each in gaps)),
            "actions": restore,
            "destinations": _destinations(scene, setup) if is_admin else Markup(),
            "jobs": _jobs(scene, "Jobs", "backup job", jobs if scene.sees_cluster else (), setup.obstacle),
            "snapshot-jobs": _jobs(scene, "Snapshot jobs", "vm snapshot job", snapshot_jobs, lambda _: ""),
            "tools": components.panel("VMs", paging.search_box(scene, "Search VMs")),
            "backups": paging.paged_table(
                scene,
                "Backups",
                ["VM", *head, components.ACTIONS],
                sorted(vms, key=lambda name: (vms[name].state in ("ok", "excluded"), name)),
                words=lambda name: (name, _state(vms[name])),
                row=row,
                nothing="No VM has data to back up yet.",
            ),
            "deleted-vms": deleted_vm_backups(scene, usages),
            "other-sources": components.listing(
                "Other sources", ["source", *head], [[each.source, *_cells(scene, each, usages)] for each in others]
            ),
        },
    )


def backup_alarm(scene: PageContext) -> Markup:
    """Render a line for the overview while a job has failed, or no machine can run it."""
    setup = Setup.of(scene.view, scene.snapshot.statuses)
    states = (
        f"{it.name}: {it.describe(0, setup.obstacle(it))}" for it in setup.jobs if it.problem or setup.obstacle(it)
    )
    if not (text := scene.hidden.redact_text(next(states, ""))):
        return Markup()
    return el("p", components.status(Level.FAIL, el("a", "Backups are failing", href="/backups")), f". Job {text}")


def _judge(scene: PageContext, setup: Setup) -> list[SourceCoverage]:
    """Return the state of all sources that the user can see."""
    now = scene.snapshot
    buckets = {name: at_ns for report in now.backups for name, at_ns in report.buckets.items()}
    machines = (f"machines/{name}" for name in backup_machines(now.statuses))
    sources = dict.fromkeys(["", *machines, *(f"images/{pool}" for pool in now.inventory.pools)], 0)
    sources |= sources_of(now.inventory, buckets, now.metrics.tenants)
    accepted = {key.removeprefix(EXCLUDED_SSE_C) for key in scene.view if key.startswith(EXCLUDED_SSE_C)}
    return judge_sources(sources, now.backups, now.inventory, now.coverage, setup, now.now_ns, accepted)


def _state(source: SourceCoverage) -> str:
    if source.state == "no recent backup":
        return "overdue" if source.verified_ns else "no backup yet"
    return "recent" if source.state == "ok" else source.state


def _cells(scene: PageContext, source: SourceCoverage, usages: Mapping[str, Usage]) -> list[Child]:
    state = _state(source)
    mark = state if state in _NEUTRAL else components.status(_LEVELS.get(state, Level.WARN), state)
    remark = scene.hidden.redact_text(source.error or source.warning)
    cells: list[Child] = [
        components.moment(source.verified_ns) if source.verified_ns else "never",
        [mark, el("small", f" {remark}", class_="soft") if remark else None],
    ]
    return [*cells, *space_cells(scene, source.source, usages)] if usages else cells


def _gaps(scene: PageContext, setup: Setup, sources: Sequence[SourceCoverage]) -> list[str]:
    """Say what keeps the jobs and destinations from protecting the cluster."""
    now, names = scene.snapshot, [each.source for each in sources]
    gaps = (*setup.gaps(), setup.without_job(names, now.inventory, now.coverage.excluded)) if setup.destinations else ()
    return [scene.hidden.redact_text(f"Not protected: {gap}.") for gap in gaps if gap]


def _destinations(scene: PageContext, setup: Setup) -> Markup:
    def state(each: DestinationStatus) -> Child:
        if each.failed_jobs:
            return components.status(Level.FAIL, f"failed: {', '.join(each.failed_jobs)}")
        if not each.machines:
            return "not checked yet" if setup.machines else components.status(Level.WARN, "no machine runs backups")
        problems = "; ".join(f"{machine}: {problem}" for machine, problem in each.machines.items() if problem)
        return components.check(problems or f"reached by {counted(len(each.machines), 'machine')}", holds=not problems)

    def row(each: DestinationStatus) -> list[Child]:
        name = each.id if each.superseded else each.name
        free = "" if each.free_bytes is None else f", {format_size(each.free_bytes)} free"
        return [
            each.name + " (superseded)" * each.superseded,
            each.place,
            "no" if not each.encrypted else "yes" if each.key_confirmed else "yes, but the key is not confirmed",
            state(each),
            [f"{format_size(each.used_bytes)} used{free}, as of ", components.moment(each.measured_ns, now_ns)]
            if each.measured_ns
            else "not measured yet",
            components.moment(each.locked_until_ns) if each.locked_until_ns > now_ns else "not locked",
            actions(
                button(scene, "backup destination confirm-key", name=name) if each.encrypted else None,
                button(scene, "backup destination rescan", name=name),
                button(scene, "backup destination delete", name=name),
            ),
        ]

    now_ns = scene.snapshot.now_ns
    head = ["destination", "place", "encrypted", "state", "space", "locked until", components.ACTIONS]
    return components.listing("Destinations", head, [row(each) for each in destination_statuses(scene.view, setup)])


def _jobs(scene: PageContext, title: str, command: str, jobs: Sequence[Job], obstacle: Callable[[Any], str]) -> Markup:
    def row(job: Job) -> dict[str, Child]:
        settings, vms = job.settings, selected_vms(scene, job)
        is_failing = job.problem or obstacle(job)
        level = Level.FAIL if is_failing else Level.WARN if job.selected_nothing else Level.PASS
        state = scene.hidden.redact(job.describe(scene.snapshot.now_ns, obstacle(job)))
        backup = settings if isinstance(settings, JobSettings) else None
        return {
            "job": job.name,
            "schedule": job.when,
            **({"destination": backup.destination or "default"} if backup else {}),
            "VMs": (", ".join(vms) or "all") if len(vms) < 4 else len(vms),
            "projects": ", ".join(settings.projects) or "all",
            "tags": ", ".join(settings.tags) or "any",
            **({"excluded disks": ", ".join(backup.exclude_disks) or "none"} if backup else {}),
            "last run": components.moment(job.finished_ns) if job.finished_ns else "never",
            "state": components.status(level, state) if job.finished_ns or is_failing else state,
        }

    def buttons(job: Job) -> Markup:
        verbs = ("run", "set", "delete") if job.has_calendar else ("run",)
        return actions(*(button(scene, f"{command} {verb}", job=job.name) for verb in verbs))

    rows = [row(job) for job in jobs]
    cells: list[list[Child]] = [[*each.values(), buttons(job)] for each, job in zip(rows, jobs, strict=True)]
    return components.listing(title, [*(rows[0] if rows else ()), components.ACTIONS], cells)
