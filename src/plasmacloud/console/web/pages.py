"""The mapping from URL paths to pages."""

from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import unquote

from msgspec.structs import replace

from plasmacloud.base.markup import el, join
from plasmacloud.console.web.activity_page import activity_page
from plasmacloud.console.web.backups_page import backups_page
from plasmacloud.console.web.components import status
from plasmacloud.console.web.data_pages import objects_page, series_page
from plasmacloud.console.web.host_pages import host_page, hosts_page
from plasmacloud.console.web.identity_page import identity_page, tokens_page
from plasmacloud.console.web.images_page import images_page
from plasmacloud.console.web.incident_pages import incident_page, incidents_page
from plasmacloud.console.web.infrastructure_pages import storage_page, store_page
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.networks_page import networks_page
from plasmacloud.console.web.overview_page import overview_page
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.projects_page import projects_page
from plasmacloud.console.web.site_page import site_page
from plasmacloud.console.web.task_pages import task_page
from plasmacloud.console.web.vm_list_page import vms_page
from plasmacloud.console.web.vm_pages import vm_page
from plasmacloud.operations.health.verdict import Level

_OUTDATED: Final = "The store has no quorum, so this page shows the state from before the outage."
_LISTS: Final[Mapping[str, Callable[[PageContext], Page]]] = {
    "/": overview_page,
    "/hosts": hosts_page,
    "/vms": vms_page,
    "/images": images_page,
    "/backups": backups_page,
    "/site": site_page,
    "/projects": projects_page,
    "/identity": identity_page,
    "/tokens": tokens_page,
    "/networks": networks_page,
    "/storage": storage_page,
    "/objects": objects_page,
    "/series": series_page,
    "/store": store_page,
    "/activity": activity_page,
    "/incidents": incidents_page,
}
_ONES: Final[Mapping[str, Callable[[PageContext, str], Page | None]]] = {
    "hosts": host_page,
    "vms": vm_page,
    "tasks": task_page,
    "incidents": incident_page,
}
ROUTES: Final = (*_LISTS, *(f"/{kind}/{{name:str}}" for kind in _ONES), "/vms/{name:str}/{tab:str}")


def draw(path: str, scene: PageContext) -> Page | None:
    """Render the page at ``path``, or return None if there is none."""
    page = _draw(path, scene)
    if page is None or path == "/" or scene.overview.verdict.is_current:
        return page
    notice = el("p", status(Level.FAIL, _OUTDATED), " ", el("a", "Open the overview", href="/"))
    first = next(iter(page.top))  # An open page is updated part by part, so the notice must not be a new one.
    return replace(page, top={**page.top, first: join([notice, page.top[first]])}, said=_OUTDATED)


def _draw(path: str, scene: PageContext) -> Page | None:
    if path in _LISTS:
        return _LISTS[path](scene)
    _, kind, name = (*path.split("/", 2), "")[:3]
    return _ONES[kind](scene, unquote(name)) if kind in _ONES and name else None
