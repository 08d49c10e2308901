"""The goals of tasks: what the store's records must show for a task to be finished."""

from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.common.tasks.records import OpenTask, TaskRecord, new_task
from plasmacloud.common.tasks.store import commit, saving
from plasmacloud.vmc.model.live_restores import parse_live_restore
from plasmacloud.vmc.model.records import VmSpec

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.common.tasks.recorder import TaskRecorder

_RECORD_S: Final = 2.0
"""The longest that the history may delay the response to a request, which clients time out after five seconds."""


class VmGoal(msgspec.Struct, frozen=True, tag="vm"):
    """A user's request for a VM, with the fields of the spec that it wrote. The task's kind says which apply."""

    uuid: str
    running: bool
    starts: int
    restarts: int
    migrations: int
    rollback: str
    force: bool | None = None

    @classmethod
    def of(cls, spec: VmSpec) -> "VmGoal":
        return cls(spec.uuid, spec.running, spec.starts, spec.restarts, spec.migrations, spec.rollback, spec.force)


class MoveGoal(msgspec.Struct, frozen=True, tag="move"):
    """A generation that the controller has begun by itself."""

    uuid: str
    generation: int


class DrainGoal(msgspec.Struct, frozen=True, tag="drain"):
    """The drain of a host that had these VMs."""

    since_ns: int
    vms: tuple[str, ...]


class ResyncGoal(msgspec.Struct, frozen=True, tag="resync"):
    """A new or outdated replica on the server ``target``."""

    disk: str
    target: str


class RebalanceGoal(msgspec.Struct, frozen=True, tag="rebalance"):
    """A rebalance, with the server that each disk moves to."""

    targets: dict[str, str]


class ScrubGoal(msgspec.Struct, frozen=True, tag="scrub"):
    """A scrub on some servers of a pool. A periodic scrub has no ``request``."""

    servers: tuple[str, ...]
    request: str = ""


class DriveDrainGoal(msgspec.Struct, frozen=True, tag="drive-drain"):
    """The drain of one drive of a storage server."""

    server: str
    path: str


class VolumeMoveGoal(msgspec.Struct, frozen=True, tag="volume-move"):
    """A volume that moves to another drive of its storage server."""

    pool: str
    server: str
    disk: str
    volume: str
    path: str


class DriveClassGoal(msgspec.Struct, frozen=True, tag="drive-class"):
    """A user's request to keep all replicas of a volume on drives of one class, which is empty for any."""

    uuid: str
    disk: str
    volume: str
    drive_class: str


Goal = (
    VmGoal
    | MoveGoal
    | DrainGoal
    | ResyncGoal
    | RebalanceGoal
    | ScrubGoal
    | DriveDrainGoal
    | VolumeMoveGoal
    | DriveClassGoal
)


def with_goal(task: TaskRecord, goal: Goal, description: str) -> OpenTask:
    """Return a new task whose log begins with ``description``."""
    return OpenTask(task, goal=msgspec.to_builtins(goal)).with_line(description, task.started_ns)


def goal_of(entry: OpenTask) -> Goal | None:
    """Return a task's goal, or None if it has none that this release understands."""
    try:
        goal: Goal = msgspec.convert(entry.goal, Goal)
    except msgspec.ValidationError:
        return None
    return goal


async def record_request(client: "Client", task: TaskRecord, goal: Goal, description: str) -> None:
    """Add a request that has just been stored to the history. This never fails."""
    await commit(client, saving(with_goal(task, goal, description)), _RECORD_S)


def follow_live_restore(task: "TaskRecorder", spec: VmSpec) -> None:
    """Keep a restore's task running until all data has arrived, if ``spec`` requests a live restore."""
    if parse_live_restore(spec.rollback):
        task.continue_with(msgspec.to_builtins(VmGoal.of(spec)))


async def record_vm_request(client: "Client", kind: str, spec: VmSpec, description: str) -> VmSpec:
    """Record the request that has written ``spec``, and return the spec."""
    await record_request(client, new_task(kind, spec.name, "vm", uuid=spec.uuid), VmGoal.of(spec), description)
    return spec
