"""Reads the task history, and reduces it to what a user may see."""

import functools
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.waiting import Polling
from plasmacloud.common.tasks.records import (
    ALIVE,
    DONE,
    LOGS,
    OPEN,
    LogLine,
    TaskDetails,
    TaskRecord,
    TaskState,
    sanitize,
)
from plasmacloud.common.tasks.store import decode_all, open_tasks, read_records
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE, PROJECTS, Project
from plasmacloud.vmc.model.inventory import InventoryReader, View
from plasmacloud.vmc.model.origins import is_same_vm
from plasmacloud.vmc.model.records import VMS, VmSpec
from plasmacloud.vmc.service.visibility import in_project, sees_cluster
from plasmacloud.vmc.service.vms import VmError
from plasmacloud.vmc.tasks.goals import goal_of

if TYPE_CHECKING:
    from plasmacloud.client import Client

_BACKUP_KINDS: Final = ("backup", "restore", "verify", "prune", "fetch", "delete-backup", "put-hold", "delete-hold")
_SERVICE_ACTIONS: Final = {
    "bucket": ["s3.read"],
    "tenant": ["metrics.read"],
    "backup": ["backup.read"],
    "quota": ["quota.read"],
    "project": ["vm.read"],
}
_NAMED_AS_PROJECT: Final = ("tenant", "quota", "project")
_RESULT_S: Final = 2.0
"""How long a reader waits for the tracker, which stores a result after a pause of one second."""
_POLL_S: Final = 0.1


class NoSuchTask(VmError):
    """The history has no task with this ID that the user may see."""

    exit_code = ExitCode.FAILED


class TaskFilter(msgspec.Struct, frozen=True, kw_only=True):
    """The conditions that listed tasks must meet. An empty field matches every task."""

    project: str = ""
    subject: str = ""
    kind: str = ""
    user: str = ""
    state: str = ""

    def matches(self, task: TaskRecord, vm: VmSpec | None = None) -> bool:
        """Return whether a task meets the conditions. The tasks of the cluster are listed with every project.

        ``vm`` is the VM that now has the name ``subject``, if there is one.
        """
        subjects = ("", task.subject, task.subject.removesuffix(f"@{self.project}"))
        return (
            (not task.in_project or in_project(task.subject, self.project))
            and (is_task_of(task, vm) if vm and task.subject_type == "vm" else self.subject in subjects)
            and self.kind in ("", task.kind)
            and self.user in ("", task.user)
            and self.state in ("", task.state)
        )


def is_task_of(task: TaskRecord, vm: VmSpec) -> bool:
    """Return whether a task belongs to this VM, under any of its names, and not to another VM of the same name."""
    if task.subject_type != "vm":
        return False
    if task.uuid:
        return is_same_vm(task.uuid, vm.uuid)
    # An import or a restore begins before its VM is created, so only the end of a task can rule it out.
    is_older = task.state is not TaskState.RUNNING and max(task.started_ns, task.ended_ns) < vm.created_ns
    return task.subject == vm.name and not is_older


def current_tasks(view: View, now_ns: int) -> list[TaskDetails]:
    """Return the open tasks with their present progress, or with a result that the tracker has yet to store."""
    from plasmacloud.vmc.tasks.tracker import observe

    reader, tasks = InventoryReader(), []
    for entry in open_tasks(view):
        task, log = entry.task, entry.log
        if (goal := goal_of(entry)) is not None:
            seen = observe(view, reader, task, goal)
            if seen.state is not TaskState.CANCELLED:  # Only the tracker knows whether it had finished before.
                task = replace(task, state=seen.state, message=sanitize(seen.progress or seen.text) or task.message)
                task = replace(task, done_bytes=seen.done_bytes, total_bytes=seen.total_bytes)
                log = entry.with_line(seen.text, now_ns).log
        tasks.append(TaskDetails(task, log))
    return tasks


def history_in(view: View) -> list[TaskRecord]:
    """Return all tasks: first those that are running, and then the others, each with the newest first."""
    tasks = [*(each.task for each in current_tasks(view, 0)), *decode_all(view, DONE, TaskRecord)]
    return sorted(tasks, key=lambda task: (task.state is TaskState.RUNNING, task.started_ns), reverse=True)


def visible_tasks(tasks: Iterable[TaskRecord], actor: Actor, view: View) -> list[TaskRecord]:
    """Return the tasks that the actor may see. ``view`` includes the records of the projects.

    The name of another user needs ``audit.read``, as it does in the audit log. A project does not inherit the tasks of
    a deleted project of the same name.
    """
    if actor.unrestricted:
        return list(tasks)
    created_s = {each.name: each.created_s for each in decode_all(view, PROJECTS, Project)} | {DEFAULT_PROJECT: 0.0}
    everywhere, sees_users = sees_cluster(actor), actor.may_in("audit.read", EVERYWHERE)

    may, may_in = functools.cache(actor.may), functools.cache(actor.may_in)

    denied_projects = functools.cache(actor.denied_projects)

    def sees(task: TaskRecord) -> bool:
        actions = ["backup.read"] if task.kind in _BACKUP_KINDS else []
        if not task.in_project:
            actions += _SERVICE_ACTIONS.get(task.subject_type, [])
            if not (everywhere and all(may_in(action, EVERYWHERE) for action in actions)):
                return False
            if task.subject_type in _NAMED_AS_PROJECT:
                return all(may_in(action, task.subject) for action in actions)
            # The record of a bucket or of deleted backups does not say which project they belong to.
            return task.subject_type not in _SERVICE_ACTIONS or not any(map(denied_projects, actions))
        if not everywhere and task.started_ns / 1e9 < created_s.get(project_of(task.subject), float("inf")):
            return False
        return all(may(action, task.subject) for action in (*actions, f"{task.subject_type}.read"))

    return [task if sees_users or task.user == actor.name else replace(task, user="") for task in tasks if sees(task)]


async def read_history(
    client: "Client", wanted: TaskFilter, limit: int, actor: Actor = UNRESTRICTED
) -> list[TaskRecord]:
    """Return the first ``limit`` matching tasks in the order of `history_in`. Raises `ClientError`."""
    spec_key = VMS + qualify(wanted.subject, "" if wanted.project == EVERYWHERE else wanted.project)
    view = await _read_with_results(client, actor, OPEN, ALIVE, DONE, *([spec_key] if wanted.subject else []))
    vm = decode_or_none(view.get(spec_key), VmSpec)
    tasks = visible_tasks(history_in(view), actor, view)
    if vm is None and wanted.subject:  # It may be a former name.
        uuids = {
            task.uuid
            for task in tasks
            if task.uuid and TaskFilter(project=wanted.project, subject=wanted.subject).matches(task)
        }
        unnamed = replace(wanted, subject="")
        return [task for task in tasks if (unnamed if task.uuid in uuids else wanted).matches(task)][:limit]
    return [task for task in tasks if wanted.matches(task, vm)][:limit]


async def read_running(client: "Client", actor: Actor = UNRESTRICTED) -> list[TaskRecord]:
    """Return the running tasks, without reading the finished ones. Raises `ClientError`."""
    view = await _read(client, actor, OPEN, ALIVE)
    return [task for task in visible_tasks(history_in(view), actor, view) if task.state is TaskState.RUNNING]


async def read_task(client: "Client", task_id: str, actor: Actor = UNRESTRICTED) -> TaskDetails:
    """Return a task with its log. Raises `NoSuchTask` or `ClientError`."""
    if task_id.isascii() and task_id.isalnum():
        view = await _read_with_results(client, actor, *(prefix + task_id for prefix in (OPEN, ALIVE, DONE, LOGS)))
        for task in visible_tasks(history_in(view), actor, view):
            if task.id == task_id:
                return TaskDetails(task, log_in(view, task_id, time.time_ns()))
    raise NoSuchTask(f"there is no task {task_id!r}", hint="see `plasma task history`")


def log_in(view: View, task_id: str, now_ns: int) -> tuple[LogLine, ...]:
    """Return the log of an open or finished task."""
    logs = [each.log for each in current_tasks(view, now_ns) if each.task.id == task_id]
    return next(iter(logs or decode_all(view, LOGS + task_id, tuple[LogLine, ...])), ())


async def _read_with_results(client: "Client", actor: Actor, *prefixes: str) -> View:
    """Like `_read`, but wait briefly for the results that only the tracker knows, because later requests hide them."""
    from plasmacloud.vmc.tasks.tracker import observe

    view, reader = await _read(client, actor, *prefixes), InventoryReader()
    hidden = {
        OPEN + entry.task.id
        for entry in open_tasks(view)
        if (goal := goal_of(entry)) is not None and observe(view, reader, entry.task, goal).state is TaskState.CANCELLED
    }
    if hidden:
        async for _ in Polling(_RESULT_S, _POLL_S):
            if hidden.isdisjoint(await read_records(client, OPEN)):
                return await _read(client, actor, *prefixes)
    return view


async def _read(client: "Client", actor: Actor, *prefixes: str) -> View:
    """Read the history's records, together with those of the cluster only if an open task depends on them."""
    from plasmacloud.vmc.tasks.tracker import EVIDENCE

    prefixes += () if actor.unrestricted else (PROJECTS,)
    view = await read_records(client, *prefixes)
    if any(entry.goal for entry in open_tasks(view)):
        return await read_records(client, *prefixes, *EVIDENCE)
    return view
