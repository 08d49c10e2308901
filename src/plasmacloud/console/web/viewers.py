"""The interactive parts of the VM, host and storage pages, which scripts fill in."""

from typing import Final

from plasmacloud.base.markup import Markup, el
from plasmacloud.console.web.layout import Parts
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import HAS_GUEST

ASSETS: Final = ("viewers.js",)


def vm_parts(scene: PageContext, vm: Vm) -> Parts:
    """Render a VM's screen and serial console."""
    runs = vm.owner is not None and vm.owner.phase in HAS_GUEST
    return {
        "screen": _screen(vm.name) if runs and vm.spec is not None and vm.spec.screen else el("div"),
        "console": _console(vm.name) if runs else el("p", "No console: the VM is not running.", class_="soft"),
    }


def host_parts(scene: PageContext, name: str) -> Parts:
    """Render the interactive parts of a host's page."""
    return {}


def pool_parts(scene: PageContext) -> Parts:
    """Render the interactive parts of the storage page."""
    return {}


def _screen(name: str) -> Markup:
    """Render the canvas on which the script draws the VM's screen."""
    canvas = el(
        "canvas", class_="screen", tabindex="0", role="application", aria_label=f"Screen of {name}", data_vm=name
    )
    keys = "Click to type. Press Esc, then Tab to leave. Ctrl+Alt+End sends Ctrl+Alt+Del."
    return el("section", el("h2", "Screen ", el("small", keys)), canvas)


def _console(name: str) -> Markup:
    """Render the element into which the script streams the serial console."""
    log = el("pre", class_="serial", tabindex="0", role="log", aria_label=f"Serial console of {name}", data_vm=name)
    keys = "Click to type. Press Esc, then Tab to leave."
    return el("section", el("h2", "Console ", el("small", keys)), log)
