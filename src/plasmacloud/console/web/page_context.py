"""The data from which all pages are rendered."""

from collections.abc import Callable, Mapping, Sequence

import msgspec

from plasmacloud.common.tasks.records import LogLine, TaskRecord
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.hidden_names import HiddenNames
from plasmacloud.operations.health.overview import Overview
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.service.trash import TrashEntry
from plasmacloud.vmc.service.visibility import in_project, sees_cluster
from plasmacloud.vmc.sites.records import Replicated


class TimedEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A timestamped event of a host, pool or VM (``kind``)."""

    at_ns: int
    kind: str
    name: str
    what: str


class Usage(msgspec.Struct, frozen=True):
    """The hosts' latest measurements: busy cores by host and VM UUID, and free and total bytes by host."""

    busy_cores: Mapping[tuple[str, str], float] = {}
    root_disks: Mapping[str, tuple[int, int]] = {}


class PageContext(msgspec.Struct, frozen=True, kw_only=True):
    """The state shown by the pages. ``events`` are events, newest first; ``warnings`` are doctor warnings."""

    snapshot: Snapshot
    overview: Overview
    events: tuple[TimedEvent, ...] = ()
    warnings: tuple[Advice, ...] = ()
    view: View = {}
    """The store's records, for those that a `Snapshot` does not decode."""
    usage: Usage = Usage()
    backup_destinations: tuple[str, ...] = ()
    replicated_services: tuple[Replicated, ...] | None = None
    """The replicated buckets and tenants, or None unless they have just been read."""
    tasks: Callable[[], Sequence[TaskRecord]] = tuple
    """Returns the task history. It is a function, because few pages need the records decoded."""
    log_of: Callable[[str], Sequence[LogLine]] = lambda _task_id: ()
    """Returns the log of a task. It checks no permission."""
    trash: Callable[[], Sequence[TrashEntry]] = tuple
    """Returns the deleted VMs and disks. It checks no permission."""
    actor: Actor = UNRESTRICTED
    hidden: HiddenNames = HiddenNames()
    """The VMs whose names must not appear in sentences about the whole cluster."""
    reads_only: bool = False
    """Whether this is a wall display, which offers no actions."""
    directory: Directory | None = None
    """The IAM records, or None without IAM. They are not reduced to what the user may see."""
    project: str = ""
    """The project chosen in the switcher, or empty for all projects that the user can see."""
    query: Mapping[str, str] = {}
    """The query parameters of the page's URL."""

    def may(self, action: str, full_name: str) -> bool:
        """Return whether the user may perform an action on an object."""
        return (action.endswith(".read") or not self.reads_only) and self.actor.may(action, full_name)

    def may_in(self, action: str, project: str) -> bool:
        """Return whether the user may perform an action in a project, or with `EVERYWHERE` on the cluster."""
        return (action.endswith(".read") or not self.reads_only) and self.actor.may_in(action, project)

    def projects(self, action: str) -> list[str]:
        """Return the projects in which the user may perform an action."""
        known = {DEFAULT_PROJECT, *(self.directory.projects if self.directory is not None else ())}
        return [project for project in sorted(known) if self.may_in(action, project)]

    @property
    def home_project(self) -> str:
        """The project of a name without one: the chosen project, or the user's only one, as after `plasma login`."""
        own = self.projects("vm.read")
        return self.project or (own[0] if len(own) == 1 else "")

    def selects(self, full_name: str) -> bool:
        """Return whether an object belongs to the project that is chosen in the switcher."""
        return in_project(full_name, self.project)

    @property
    def sees_cluster(self) -> bool:
        """Whether the user may see the state of the cluster as a whole, and not only that of some projects.

        While ``default`` is the only project, a role in it suffices, as in releases without projects.
        """
        if self.directory is not None and self.directory.projects.keys() <= {DEFAULT_PROJECT}:
            return self.actor.may_in("vm.read", DEFAULT_PROJECT)
        return sees_cluster(self.actor)
