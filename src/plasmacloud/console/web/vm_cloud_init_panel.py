"""The panel with a guest's login and user data. Its script reads them from the API, which audits that."""

from plasmacloud.base.markup import Markup, el
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.service.vms.logins import login_state


def cloud_init_panel(scene: PageContext, vm: Vm) -> Markup:
    """Render the panel. The digest makes the browser replace it, and so read the data again, after each change."""
    if vm.spec is None or not scene.may("vm.read-cloud-init", vm.name):
        return el("p", "Your role does not allow reading cloud-init data.", class_="soft empty")
    facts = {
        "user": el("span", "…", class_="user"),
        "password": el("span", "…", class_="password"),
        "address": ", ".join(vm.spec.ip) or "DHCP",
        "latest change": login_state(vm),
    }
    nothing = el("p", "This VM has no cloud-init data. Stop it before you add some.", class_="soft")
    sections = (
        [
            components.properties("Login", facts) if vm.spec.cloud_init else components.panel("Login", nothing),
            actions(*(button(scene, f"vm password {verb}", vm=vm.name) for verb in ("set", "remove"))),
        ],
        [el("h2", "SSH keys"), el("div", class_="ssh-keys"), actions(button(scene, "vm key add", vm=vm.name))],
        [
            el("h2", "User data"),
            el("pre", class_="notes", tabindex="0"),
            actions(button(scene, "vm user-data set", "Edit user data", vm=vm.name)),
        ],
    )
    content = (el("section", each) for each in sections)
    return el("div", content, class_="vm-cloud-init tab-list stack", data_vm=vm.name, data_digest=vm.spec.cloud_init)
