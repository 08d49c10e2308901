"""The forms of a VM's cloud-init tab."""

from functools import partial
from typing import Final

from plasmacloud.console.web.forms.model import ARGUMENT, Field, Form, Kind, subject

_VM: Final = subject("vm")
_patch: Final = partial(
    Form,
    action="vm.put",
    route="PATCH /v1/vms/{vm}",
    about="The guest gets the change at once if its agent runs, and otherwise at its next start.",
)

LOGIN_FORMS: Final = (
    _patch(
        command="vm key add",
        button="Add key",
        title="Add SSH keys to {vm}",
        fields=(
            _VM,
            Field(
                "keys",
                "Public keys, one on each line",
                Kind.LIST,
                ARGUMENT,
                body="add_ssh_keys",
                required=True,
                has_commas=True,
            ),
        ),
        done="Saved the keys of {vm}",
    ),
    _patch(
        command="vm key remove",
        button="Remove",
        title="Remove an SSH key from {vm}",
        warning="The key {key} will no longer log in.",
        fields=(_VM, subject("key", in_project=False)),
        body=lambda _body, entry: {"remove_ssh_keys": [entry.values["key"]]},
        done="Saved the keys of {vm}",
    ),
    _patch(
        command="vm password set",
        button="Set password",
        title="Set the guest password of {vm}",
        fields=(_VM, Field("password", "Password", Kind.PASSWORD, body="guest_password", required=True)),
        body=lambda body, _entry: body | {"reapply_guest_password": True},
        done="Saved the password of {vm}",
    ),
    _patch(
        command="vm password remove",
        button="Remove password",
        title="Remove the guest password of {vm}",
        warning="The default user can then log in only with an SSH key.",
        fields=(_VM,),
        body=lambda _body, _entry: {"remove_guest_password": True},
        done="Removed the password of {vm}",
    ),
    _patch(
        command="vm user-data set",
        button="Save user data",
        title="Edit the user data of {vm}",
        about="A guest that has booted runs the new data only if it repeats its first boot.",
        fields=(
            _VM,
            Field("user_data", "User data", Kind.DOCUMENT, "--file", empty="#cloud-config"),
            Field(
                "repeat_first_boot",
                "Run it at the next start, on the existing disks, and renew the SSH host keys",
                Kind.CHECKBOX,
                "--repeat-first-boot",
                body="repeat_first_boot",
                destructive=True,
            ),
        ),
        body=lambda body, entry: body | {"user_data": entry.values["user_data"]},
        done="Saved the user data of {vm}",
    ),
)
