"""Long work: it is there while it lasts, and can be given up."""

import json

from vm_cluster import Cluster

from plasmacloud.base.errors import ExitCode
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.service.tasks import find_tasks
from support.cli import invoke
from support.wait import wait_until


def tasks(cluster):
    found = find_tasks(InventoryReader().read(cluster.store.view), ReplicaStatus({}, {}))
    return {task.id: task.cancellable for task in found}


def test_a_migration_is_one_task_to_its_end_and_cannot_be_cancelled_once_it_is_committed() -> None:
    cluster = Cluster(alike=True)
    cluster.launch("a")
    assert tasks(cluster) == {"start/a": True}
    cluster.settle()
    cluster.drain("h1")
    seen = [tasks(cluster)]
    for _ in range(10):
        cluster.decide()
        seen += [now] if (now := tasks(cluster)) != seen[-1] else []
        cluster.work()
    assert seen == [{"drain/h1": True}, {"drain/h1": True, "migrate/a": True}, {"migrate/a": False}, {}]


def test_a_start_without_capacity_is_listed_watched_and_cancelled(plane, vm_store) -> None:
    def plasma(*words):
        return invoke("--endpoints", vm_store.address, "--timeout", "60s", *words)

    plasma("vm", "create", "ticker", "huge", "--memory", "100GiB", "--stopped")
    plasma("vm", "start", "huge", "--no-wait")
    assert [task["id"] for task in json.loads(plasma("task", "list", "-o", "json").stdout)] == ["start/huge"]
    assert "is still running after" in plasma("task", "watch", "start/huge", "--within", "300ms").stderr
    assert plasma("task", "cancel", "start/huge").stdout == "start/huge is cancelled\n"
    plasma("task", "watch", "start/huge", "--within", "60s")
    assert plasma("task", "list").stdout == "no tasks are running\n"
    assert plasma("task", "cancel", "start/huge").exit_code == ExitCode.FAILED


def test_a_request_gets_its_result_after_its_client_has_exited(plane, plasma) -> None:
    def finished():
        return [it for it in json.loads(plasma("task", "history", "late", "-o", "json").stdout) if it["ended_ns"]]

    plasma("vm", "create", "ticker", "late", "--no-wait")
    (task,) = wait_until(finished)
    assert (task["kind"], task["state"], task["via"]) == ("create", "succeeded", "cli")
    assert task["id"] in plasma("task", "history").stdout
    assert "creation requested" in plasma("task", "show", task["id"]).stdout
    assert plasma("task", "show", task["id"][:4]).exit_code == ExitCode.FAILED
