"""The interactive parts of the VM, host and storage pages, which scripts fill in.

The browser replaces a part whenever its HTML changes. So a part that holds a terminal or a graph does not depend on
the VM's state, and the scripts read the current host from a part of its own.
"""

from typing import Final
from urllib.parse import quote

from plasmacloud.base.markup import Child, Markup, el, join
from plasmacloud.console.web.forms.catalog import button
from plasmacloud.console.web.forms.model import YES
from plasmacloud.console.web.layout import Parts
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import HAS_GUEST
from plasmacloud.vmc.service.visibility import sees_cluster

ASSETS: Final = ("vendor/xterm/css/xterm.css", "vendor/uplot/dist/uPlot.min.css", "viewers.css", "viewers.js")
_PERIODS: Final = {"1h": "Last hour", "6h": "6 hours", "24h": "24 hours", "7d": "7 days", "30d": "30 days"}


def host_of_guest(vm: Vm) -> str:
    """Return the host that may have a process for the VM, or an empty string."""
    return vm.owner.host if vm.owner is not None and vm.owner.phase in HAS_GUEST else ""


def vm_consoles(scene: PageContext, vm: Vm) -> Parts:
    """Render a VM's serial console and screen."""
    if scene.may("vm.console", vm.name):
        has_screen = vm.spec is not None and vm.spec.screen
        consoles = el("div", _serial(vm.name), _screen(vm.name) if has_screen else None, class_="viewers")
        consoles = consoles if has_screen else join([consoles, _screen_hint(scene, vm.name)])
    else:
        consoles = el("p", "The serial console and the screen need the operator role.", class_="soft empty")
    return {"place": el("span", id="vm-host", data_host=host_of_guest(vm), hidden=True), "console": consoles}


def _screen_hint(scene: PageContext, name: str) -> Markup:
    text = "The graphical screen is off. Installers and desktops need it. It takes effect at the VM's next start. "
    return el("p", text, button(scene, "vm set", "Turn on the screen", name=name, screen=YES), class_="soft empty")


def vm_graphs(vm: Vm) -> Markup:
    return _graphs("Usage", f"vms/{quote(vm.name, safe='')}")


def vm_waits(vm: Vm) -> Markup:
    """Render the place for the answer of `plasma vm why-slow`."""
    head = el("div", el("h2", "Waiting"), el("span", role="status"), class_="toolbar")
    details = el("details", el("summary", "Time spent on each resource"), el("div"), hidden=True)
    source = f"/v1/vms/{quote(vm.name, safe='')}/why-slow"
    return el("section", head, el("div", class_="causes"), details, class_="vm-waits", data_source=source)


def host_parts(scene: PageContext, name: str) -> Parts:
    """Render a host's graphs, for users who may see all projects."""
    return {"usage": _graphs("Usage", f"hosts/{quote(name, safe='')}")} if sees_cluster(scene.actor) else {}


def pool_parts(scene: PageContext) -> Parts:
    """Render the pools' graphs, for users who may see all projects."""
    return {"usage": _graphs("Pool usage", "pools")} if sees_cluster(scene.actor) else {}


def period_choice() -> Markup:
    """Render the choice of the period that graphs cover."""
    options = (el("option", label, value=value) for value, label in _PERIODS.items())
    return el("select", options, name="period", aria_label="Period")


def _graphs(title: str, subject: str) -> Markup:
    head = el("div", el("h2", title), el("span", role="status", class_="soft"), period_choice(), class_="toolbar")
    return el("section", head, el("div", class_="charts"), class_="graphs", data_source=f"/graphs/{subject}")


def _serial(name: str) -> Markup:
    return _viewer("serial", "Serial console", name)


def _screen(name: str) -> Markup:
    hint = "Paste here to type (US layout)"
    paste = el("input", placeholder=hint, aria_label=hint, data_does="paste")
    reboot = el("button", "Send Ctrl+Alt+Del", type="button", data_does="reboot")
    return _viewer("screen", "Screen", name, reboot, below=paste)


def _viewer(kind: str, title: str, vm: str, *buttons: Child, below: Child = None) -> Markup:
    enlarge = el("button", "Full window", type="button", data_does="enlarge", aria_pressed="false")
    head = el("div", el("h2", title), el("span", role="status", class_="soft"), buttons, enlarge, class_="toolbar")
    keys = el("p", "Click to type. Ctrl+] releases the keyboard.", class_="soft keys")
    display = el("div", class_=kind, role="group", aria_label=f"{title} of {vm}", data_vm=vm, data_state="waiting")
    return el("section", head, display, keys, below, class_="viewer")
