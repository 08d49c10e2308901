"""The backups page: the last verified backup of each VM, the jobs and destinations, and their gaps."""

from collections.abc import Sequence

from plasmacloud.backup.catalog.administration import DestinationStatus, destination_statuses
from plasmacloud.backup.coverage import find_uncovered, last_verified_ns, sources_of, vms_with_disks
from plasmacloud.backup.gaps import STORE, Setup, backup_machines
from plasmacloud.backup.jobs.model import Job, JobSettings, jobs_in, snapshot_jobs_in
from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import counted
from plasmacloud.console.web import components, paging, vm_tabs
from plasmacloud.console.web.deleted_vm_backups import deleted_vm_backups
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.forms.job_forms import selected_vms
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.vm_backups_panel import NO_DESTINATION, backup_actions
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.operations.health.verdict import Level


def backups_page(scene: PageContext) -> Page:
    """Render the VMs that have data, starting with those that lack a recent backup."""
    now = scene.snapshot
    created = {name: at_ns for name, at_ns in vms_with_disks(now.inventory).items() if scene.selects(name)}
    sources = {f"vms/{name}": at_ns for name, at_ns in created.items()}
    uncovered = set(find_uncovered(sources, now.backups, now.coverage.excluded, now.now_ns))
    jobs, snapshot_jobs = jobs_in(scene.view), snapshot_jobs_in(scene.view) if scene.sees_cluster else []

    def status(name: str) -> str:
        source = f"vms/{name}"
        if source in now.coverage.excluded:
            return "excluded"
        if not last_verified_ns(source, created[name], now.backups):
            return "overdue" if jobs and source in uncovered else "no backup yet"
        return "overdue" if source in uncovered else "recent"

    def row(name: str) -> list[Child]:
        last_ns = last_verified_ns(f"vms/{name}", created[name], now.backups)
        marks = {"overdue": el("b", "! overdue", class_="warn"), "recent": el("b", "✓ recent", class_="pass")}
        return [
            vm_tabs.tab_link(name, "backups", name),
            components.moment(last_ns) if last_ns else "never",
            marks.get(status(name), status(name)),
            backup_actions(scene, name),
        ]

    covered = sum(status(name) == "recent" for name in created)
    said = f"{covered:,} of {len(created):,} VMs have a recent backup"
    gaps = _gaps(scene) if scene.may_in("cluster.admin", EVERYWHERE) else []
    summary = components.status(Level.WARN if uncovered or gaps else Level.PASS, said) if created else None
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
            "destinations": _destinations(scene) if scene.may_in("cluster.admin", EVERYWHERE) else Markup(),
            "jobs": _jobs(scene, "Jobs", "backup job", jobs if scene.sees_cluster else ()),
            "snapshot-jobs": _jobs(scene, "Snapshot jobs", "vm snapshot job", snapshot_jobs),
            "tools": components.panel("VMs", paging.search_box(scene, "Search VMs")),
            "backups": paging.paged_table(
                scene,
                "Backups",
                ["VM", "last verified backup", "schedule", components.ACTIONS],
                sorted(created, key=lambda name: (f"vms/{name}" not in uncovered, name)),
                words=lambda name: (name, status(name)),
                row=row,
                nothing="No VM has data to back up yet.",
            ),
            "deleted-vms": deleted_vm_backups(scene),
        },
    )


def _gaps(scene: PageContext) -> list[str]:
    """Say what keeps the jobs and destinations from protecting the cluster."""
    now = scene.snapshot
    setup = Setup.of(scene.view, now.statuses)
    if not setup.destinations:
        return []
    buckets = {name: at_ns for report in now.backups for name, at_ns in report.buckets.items()}
    sources = (
        STORE,
        *(f"machines/{name}" for name in backup_machines(now.statuses)),
        *(f"images/{pool}" for pool in now.inventory.pools),
        *sources_of(now.inventory, buckets, now.metrics.tenants),
    )
    shown = [it for it in sources if not it.startswith("vms/") or scene.selects(it.removeprefix("vms/"))]
    gaps = (*setup.gaps(), setup.without_job(shown, now.inventory, now.coverage.excluded))
    return [scene.hidden.redact_text(f"Not protected: {gap}.") for gap in gaps if gap]


def _destinations(scene: PageContext) -> Markup:
    def row(each: DestinationStatus) -> list[Child]:
        problems = "; ".join(f"{machine}: {problem}" for machine, problem in each.machines.items() if problem)
        state = components.check(problems or f"reached by {counted(len(each.machines), 'machine')}", holds=not problems)
        name = each.id if each.superseded else each.name
        return [
            each.name + " (superseded)" * each.superseded,
            each.place,
            "no" if not each.encrypted else "yes" if each.key_confirmed else "yes, but the key is not confirmed",
            state if each.machines else "not checked yet",
            actions(
                button(scene, "backup destination confirm-key", name=name) if each.encrypted else None,
                button(scene, "backup destination delete", name=name),
            ),
        ]

    head = ["destination", "place", "encrypted", "state", components.ACTIONS]
    return components.listing("Destinations", head, [row(each) for each in destination_statuses(scene.view)])


def _jobs(scene: PageContext, title: str, command: str, jobs: Sequence[Job]) -> Markup:
    def row(job: Job) -> dict[str, Child]:
        settings, vms = job.settings, selected_vms(scene, job)
        level = Level.FAIL if job.problem else Level.WARN if job.selected_nothing else Level.PASS
        state = scene.hidden.redact(job.describe(scene.snapshot.now_ns))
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
            "state": components.status(level, state) if job.finished_ns or job.problem else state,
        }

    def buttons(job: Job) -> Markup:
        verbs = ("run", "set", "delete") if job.has_calendar else ("run",)
        return actions(*(button(scene, f"{command} {verb}", job=job.name) for verb in verbs))

    rows = [row(job) for job in jobs]
    cells: list[list[Child]] = [[*each.values(), buttons(job)] for each, job in zip(rows, jobs, strict=True)]
    return components.listing(title, [*(rows[0] if rows else ()), components.ACTIONS], cells)
