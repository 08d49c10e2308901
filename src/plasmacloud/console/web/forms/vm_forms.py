"""The forms that create, edit, control and delete VMs."""

from dataclasses import replace
from typing import Final

from plasmacloud.console.web.forms import choices
from plasmacloud.console.web.forms.model import (
    ARGUMENT,
    PURGE,
    Field,
    Form,
    Kind,
    Target,
    project_field,
    subject,
)
from plasmacloud.console.web.forms.vm_setting_fields import (
    EDIT_FIELDS,
    LAUNCH_FIELDS,
    current_settings,
    edit_body,
    launch_body,
)

WAIT: Final = "wait=30s"
_ENTRY: Final = (subject("entry", in_project=False), Field("label", kind=Kind.FIXED))


def _control(verb: str, about: str, *fields: Field) -> Form:
    return Form(
        command=f"vm {verb}",
        button=verb.capitalize(),
        title=f"{verb.capitalize()} {{name}}",
        about=about,
        action=f"vm.{verb}",
        route=f"POST /v1/vms/{{name}}/{verb}?{WAIT}",
        fields=(subject(), *fields),
        done="",
    )


VM_FORMS: Final = (
    Form(
        command="vm create",
        button="Create VM",
        title="Create a VM",
        action="vm.put",
        target=Target.NEW_OBJECT,
        route="POST /v1/vms",
        fields=(
            project_field("vm.put"),
            Field(
                "image",
                "Image",
                Kind.CHOICE,
                ARGUMENT,
                body="image",
                required=True,
                choices=choices.disk_images,
                suggest=choices.suggested_image,
            ),
            Field("name", "Name", option=ARGUMENT, body="name", required=True, in_project=True),
            *LAUNCH_FIELDS,
            Field("stopped", "Do not start it yet", Kind.CHECKBOX, "--stopped"),
        ),
        body=launch_body,
        done="Created {name}",
        then="/vms/{name}",
    ),
    Form(
        command="vm set",
        button="Edit",
        title="Edit {name}",
        about="A running VM gets new hardware at its next start.",
        action="vm.put",
        route="PATCH /v1/vms/{name}",
        fields=(subject(), *EDIT_FIELDS),
        current=current_settings,
        body=edit_body,
        done="Saved {name}",
    ),
    _control("start", ""),
    _control(
        "stop",
        "The guest is asked to shut down.",
        Field("force", "Power off at once, losing unsaved data", Kind.CHECKBOX, "--force", query="force"),
    ),
    _control("restart", "The guest shuts down and starts again."),
    replace(
        _control("reset", ""),
        action="vm.restart",
        warning="The guest reboots at once, without a shutdown. Its unsaved data is lost.",
    ),
    _control("pause", "The VM keeps its memory and its host."),
    _control("resume", ""),
    _control(
        "migrate",
        "The VM keeps running while it moves.",
        Field("to", "Target host", Kind.CHOICE, "--to", query="to", choices=choices.other_hosts, empty="least loaded"),
        Field("with_disk", "Also move its disk", Kind.CHECKBOX, "--with-disk", query="with_disk"),
    ),
    Form(
        command="vm clone",
        button="Clone",
        title="Clone {vm}",
        action="vm.export",
        route="POST /v1/vms/{vm}/clone",
        fields=(
            subject("vm"),
            Field("name", "Name of the copy", option=ARGUMENT, body="name", required=True, in_project=True),
            Field(
                "snapshot",
                "From snapshot",
                Kind.CHOICE,
                "--snapshot",
                body="snapshot",
                choices=choices.snapshots,
                empty="current state",
            ),
            Field("start", "Start it, perhaps with the original's addresses", Kind.CHECKBOX, "--start", body="running"),
        ),
        done="Created {name}",
        then="/vms/{name}",
    ),
    Form(
        command="vm rename",
        button="Rename",
        title="Rename {vm}",
        action="vm.put",
        route="POST /v1/vms/{vm}/rename",
        fields=(subject("vm"), Field("name", "New name", option=ARGUMENT, query="to", required=True, in_project=True)),
        done="Renamed {vm} to {name}",
        then="/vms/{name}",
    ),
    Form(
        command="vm delete",
        button="Delete",
        title="Delete {name}",
        warning="This deletes {name} with its disks and snapshots. The trash keeps it for a day.",
        destroys_vm_data=True,
        retype="name",
        action="vm.delete",
        route=f"DELETE /v1/vms/{{name}}?{WAIT}",
        fields=(
            subject(),
            Field("force", "Power off first if running", Kind.CHECKBOX, "--force", query="force"),
            PURGE,
        ),
        done="Deleted {name}",
        then="/vms",
    ),
    Form(
        command="trash restore",
        button="Restore",
        title="Restore {label} from the trash",
        about="A VM returns stopped, with its settings and snapshots. A disk returns detached.",
        action="vm.put",
        target=Target.NEW_OBJECT,
        route="POST /v1/trash/{entry}/restore",
        fields=(
            *_ENTRY,
            Field("as", "Name", option="--as", query="as", empty="the former name"),
        ),
        done="Restored {label} from the trash",
    ),
    Form(
        command="trash purge",
        button="Purge",
        title="Purge {label} from the trash",
        warning="This permanently deletes its data.",
        action="vm.delete",
        target=Target.NEW_OBJECT,
        route="DELETE /v1/trash/{entry}",
        retype="label",
        fields=_ENTRY,
        done="Purged {label} from the trash",
    ),
)
