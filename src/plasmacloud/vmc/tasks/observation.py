"""What the store's records show about a task."""

from typing import NamedTuple

from plasmacloud.common.tasks.records import TaskState


class Observation(NamedTuple):
    """A task's step or result. ``text`` goes into its log, whereas ``progress`` changes too often to be stored.

    ``is_stalled`` means that the task fails with ``text`` unless a lapsed lease returns soon.
    """

    text: str = ""
    state: TaskState = TaskState.RUNNING
    progress: str = ""
    is_stalled: bool = False
    done_bytes: int = 0
    total_bytes: int = 0
