"""Reduces the state behind the pages to what one user may see, before any page is rendered from it."""

import functools

from msgspec.structs import replace

from plasmacloud.backup.catalog.entries import place_digest
from plasmacloud.backup.records import Defects, Report
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.project_limits import keys_of
from plasmacloud.operations.health.hidden_names import HiddenNames, Subjects
from plasmacloud.operations.health.overview import Overview
from plasmacloud.operations.health.snapshot import Snapshot, SnapshotReader
from plasmacloud.operations.health.verdict import judge_vms
from plasmacloud.vmc.service.task_history import visible_tasks
from plasmacloud.vmc.service.visibility import (
    sees_vm,
    visible_incident,
    visible_inventory,
    visible_replicas,
    visible_view,
)


def visible_context(whole: PageContext, actor: Actor, directory: Directory | None) -> PageContext:
    """Return the context for one user. Protection is still judged on the whole cluster, which decides it."""
    whole = replace(whole, actor=actor, directory=directory)
    if actor.unrestricted:
        return whole
    all_tasks, all_records = whole.tasks, whole.view
    whole = replace(whole, tasks=functools.cache(lambda: visible_tasks(all_tasks(), actor, all_records)))
    sees_cluster = whole.sees_cluster
    hidden = {name for name in whole.snapshot.inventory.vms if not sees_vm(actor, name)}
    events = tuple(each for each in whole.events if (sees_vm(actor, each.name) if each.kind == "vm" else sees_cluster))
    hidden_names = HiddenNames.of(Subjects.of(whole.snapshot), actor) if sees_cluster else HiddenNames()
    if sees_cluster and not hidden_names:
        return replace(whole, events=events)
    now, view = whole.snapshot, dict(visible_view(whole.view, actor))
    readable = actor.projects("quota.read") or ()
    view |= {key: whole.view[key] for project in readable for key in keys_of(project) if key in whole.view}
    snapshot = replace(
        SnapshotReader().read(view, now.store, now.now_ns, now.lost_since_ns),
        inventory=visible_inventory(now.inventory, actor, catalog=whole.view),
        disks=visible_replicas(now.disks, actor, whole.view),
        backups=now.backups if sees_cluster else tuple(_of_own_vms(each, actor) for each in now.backups),
        coverage=now.coverage._replace(
            excluded=frozenset(it for it in now.coverage.excluded if _is_own_vm(it, actor)), lost=()
        ),
        moves={name: moves for name, moves in now.moves.items() if sees_vm(actor, name)},
    )
    protections = {name: each for name, each in whole.overview.protections.items() if name not in hidden}
    overview = replace(whole.overview, protections=protections, dangers=())
    if sees_cluster:
        reduced = replace(
            whole, view=view, snapshot=snapshot, overview=_without_vms(overview, hidden, actor), events=events
        )
        return _redacted(reduced, hidden_names)
    return PageContext(
        actor=actor,
        directory=directory,
        view=view,
        snapshot=snapshot,
        overview=_of_vms(overview, snapshot),
        events=events,
        usage=whole.usage,
        backup_destinations=whole.backup_destinations,
        tasks=whole.tasks,
        log_of=whole.log_of,
        trash=whole.trash,
    )


def _redacted(scene: PageContext, hidden: HiddenNames) -> PageContext:
    """Remove the hidden names from all sentences about the cluster."""
    now, redact = scene.snapshot, hidden.redact
    return replace(
        scene,
        hidden=hidden,
        snapshot=replace(now, backups=redact(now.backups), drills=redact(now.drills), statuses=redact(now.statuses)),
        overview=replace(redact(scene.overview), advice=hidden.redact_advice(scene.overview.advice)),
        events=redact(scene.events),
        warnings=hidden.redact_advice(scene.warnings),
        tasks=functools.cache(lambda: redact(scene.tasks())),
        log_of=lambda task_id: redact(scene.log_of(task_id)),
    )


def _is_own_vm(source: str, actor: Actor) -> bool:
    return source.startswith("vms/") and sees_vm(actor, source.removeprefix("vms/"))


def _of_own_vms(report: Report, actor: Actor) -> Report:
    own = {source: at_ns for source, at_ns in report.others.items() if _is_own_vm(source, actor)}
    defects = {
        source: Defects(
            damaged_ns=each.damaged_ns,
            error=each.error and "the last attempt has failed",
            in_own_storage=each.in_own_storage,
        )
        for source, each in report.defects.items()
        if source in own
    }
    return Report(machine="", folder=place_digest(report.folder), others=own, every_s=report.every_s, defects=defects)


def _without_vms(overview: Overview, hidden: set[str], actor: Actor) -> Overview:
    """Remove the VMs that a policy hides from a user who otherwise sees the whole cluster."""
    messages = {each.message for each in overview.conditions if each.subject in hidden}
    return replace(
        overview,
        hosts=tuple(
            replace(line, blocks=tuple(each for each in line.blocks if each.vm not in hidden))
            for line in overview.hosts
        ),
        incidents=tuple(visible_incident(incident, actor) for incident in overview.incidents),
        advice=tuple(each for each in overview.advice if each.subject not in hidden and each.says not in messages),
        conditions=tuple(each for each in overview.conditions if each.subject not in hidden),
        faults=(),
    )


def _of_vms(overview: Overview, snapshot: Snapshot) -> Overview:
    """Keep only the findings about the user's own VMs. Those about hosts and the cluster can name any VM."""
    own = snapshot.inventory.vms.keys() - {it.machine for it in overview.causes}  # A VM can be named like a machine.
    advice = (each for each in overview.advice if each.subject in own)
    verdict = judge_vms(snapshot, snapshot.inventory.vms.values(), overview.protections)
    return Overview(verdict=verdict, advice=tuple(advice), protections=overview.protections, now_ns=overview.now_ns)
