"""The tabs of a VM's page. Each has its own URL, and the summary has that of the VM."""

from typing import Final
from urllib.parse import quote

from plasmacloud.base.markup import Markup, el
from plasmacloud.console.web.page_context import PageContext

SUMMARY: Final = "summary"
TABS: Final = (SUMMARY, "console", "hardware", "cloud-init", "snapshots", "backups", "history")
_PERMISSIONS: Final = {"console": "vm.console", "cloud-init": "vm.read-cloud-init", "backups": "backup.read"}


def tab_link(vm: str, tab: str, text: str, *, is_current: bool = False) -> Markup:
    path = f"/vms/{quote(vm, safe='@')}" + ("" if tab == SUMMARY else f"/{tab}")
    return el("a", text, href=path, aria_current="page" if is_current else None)


def open_tabs(scene: PageContext, vm: str) -> list[str]:
    """Return the tabs that the user's role allows."""
    return [tab for tab in TABS if tab not in _PERMISSIONS or scene.may(_PERMISSIONS[tab], vm)]


def tab_bar(scene: PageContext, vm: str, current: str) -> Markup:
    """Render the links to the tabs that the user's role allows."""
    links = (tab_link(vm, tab, tab.capitalize(), is_current=tab == current) for tab in open_tabs(scene, vm))
    return el("nav", links, class_="tabs", aria_label="Tabs")
