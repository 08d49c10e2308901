"""The sections of the console, and who may open each."""

from collections.abc import Callable
from typing import Final, NamedTuple

from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.records import EVERYWHERE


class Section(NamedTuple):
    """An entry of the navigation. ``needs`` names what `is_open` checks, for the error page."""

    path: str
    name: str
    is_open: Callable[[PageContext], bool] = lambda _scene: True
    needs: str = ""


def _of_cluster(path: str, name: str) -> Section:
    return Section(path, name, lambda scene: scene.sees_cluster, "a role for the whole cluster")


GROUPS: Final = {
    "Monitor": (Section("/", "Overview"), Section("/activity", "Activity"), Section("/series", "Metrics")),
    "Compute": (Section("/vms", "VMs"), Section("/images", "Images"), Section("/networks", "Networks")),
    "Data": (Section("/backups", "Backups"), Section("/objects", "Objects")),
    "Cluster": (
        _of_cluster("/hosts", "Hosts"),
        _of_cluster("/storage", "Storage"),
        _of_cluster("/site", "Second site"),
        _of_cluster("/store", "Control plane"),
        _of_cluster("/incidents", "Incidents"),
    ),
    "Access": (
        Section("/projects", "Projects"),
        Section(
            "/identity", "Users", lambda scene: scene.may_in("iam.read", EVERYWHERE), "iam.read for the whole cluster"
        ),
        Section(
            "/tokens", "API tokens", lambda scene: scene.directory is not None and not scene.reads_only, "signing in"
        ),
    ),
}
SECTIONS: Final = tuple(section for sections in GROUPS.values() for section in sections)


def refusal(path: str, scene: PageContext) -> str:
    """Return why the user may not open a page, or an empty string if they may."""
    top = "/" + path.lstrip("/").partition("/")[0]
    closed = next((each for each in SECTIONS if each.path == top and not each.is_open(scene)), None)
    return f"the {closed.name} page needs {closed.needs}" if closed is not None else ""
