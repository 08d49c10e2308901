"""All forms, and the buttons that open them."""

from collections.abc import Mapping
from itertools import pairwise
from typing import Final

import msgspec

from plasmacloud.base.markup import Markup, el
from plasmacloud.console.web.forms.backup_deletion_forms import BACKUP_DELETION_FORMS
from plasmacloud.console.web.forms.bucket_forms import BUCKET_FORMS
from plasmacloud.console.web.forms.host_forms import HOST_FORMS
from plasmacloud.console.web.forms.iam_forms import IAM_FORMS
from plasmacloud.console.web.forms.job_forms import JOB_FORMS
from plasmacloud.console.web.forms.login_forms import LOGIN_FORMS
from plasmacloud.console.web.forms.model import ARGUMENT, Entry, Form
from plasmacloud.console.web.forms.network_forms import NETWORK_FORMS
from plasmacloud.console.web.forms.storage_forms import STORAGE_FORMS
from plasmacloud.console.web.forms.vm_forms import VM_FORMS
from plasmacloud.console.web.page_context import PageContext

FORMS: Final[Mapping[str, Form]] = {
    form.command: form
    for form in (
        *VM_FORMS,
        *LOGIN_FORMS,
        *STORAGE_FORMS,
        *BACKUP_DELETION_FORMS,
        *JOB_FORMS,
        *NETWORK_FORMS,
        *BUCKET_FORMS,
        *HOST_FORMS,
        *IAM_FORMS,
    )
}
LOCKED: Final = "This VM has deletion protection."


def has_deletion_protection(scene: PageContext, name: str) -> bool:
    vm = scene.snapshot.inventory.vms.get(name)
    return vm is not None and vm.spec is not None and vm.spec.deletion_protection


def button(scene: PageContext, command: str, label: str = "", /, **values: str) -> Markup | None:
    """Render the button that opens a form with these values, or nothing if the user's role does not allow it."""
    form = FORMS[command]
    if not form.is_offered(scene, values):
        return None
    is_locked = form.destroys_vm_data and has_deletion_protection(scene, values.get(form.fields[0].name, ""))
    return el(
        "button",
        label or form.button,
        type="button",
        class_="risky" if form.warning else None,
        disabled=is_locked,
        title=LOCKED if is_locked else None,
        data_form=command,
        data_values=msgspec.json.encode(values).decode(),
    )


def remedy_button(scene: PageContext, text: str) -> Markup | None:
    """Render a command of the cluster's advice as a button, if a form shows exactly that equivalent command."""
    for form in (form for form in FORMS.values() if text.startswith(f"plasma {form.command} ") and not form.current):
        words = text.removeprefix(f"plasma {form.command} ").split()
        values = dict(zip((each.name for each in form.fields if each.option == ARGUMENT), words, strict=False))
        values |= {each.name: value for flag, value in pairwise(words) for each in form.fields if each.option == flag}
        if Entry(form, scene, values).command() == text and form.is_offered(scene, values):
            encoded = msgspec.json.encode(values).decode()
            return el(
                "button", el("code", text), type="button", class_="do", data_form=form.command, data_values=encoded
            )
    return None


def actions(*buttons: Markup | None) -> Markup:
    """Render a row of buttons, or nothing if the user has none."""
    shown = [each for each in buttons if each is not None]
    return el("div", shown, class_="acts") if shown else Markup()
