"""The forms that create, edit, control and delete VMs."""

from dataclasses import replace
from typing import Any, Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.authorization.projects import project_of, relative_name
from plasmacloud.console.web.forms import choices
from plasmacloud.console.web.forms.model import (
    ARGUMENT,
    YES,
    Entry,
    Field,
    Form,
    Kind,
    Target,
    Values,
    project_field,
    size_text,
    subject,
)
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.model.network_names import requested_network

WAIT: Final = "wait=30s"

_CPUS: Final = Field("cpus", "vCPUs", Kind.NUMBER, "--cpus", body="cpus", default="1")
_MEMORY: Final = Field("memory", "Memory", Kind.MEBIBYTES, "--memory", body="memory_mib", help="For example 4GiB.")
_NETWORK: Final = Field(
    "network",
    "Network",
    option="--network",
    body="network",
    choices=choices.networks,
    empty="none",
    help="A VM network, bridge:NAME, or user for outbound access only.",
)
_SCREEN: Final = Field("screen", "Graphical screen (VNC)", Kind.CHECKBOX, "--screen", "--no-screen", body="screen")
_ADVANCED: Final = tuple(
    replace(each, advanced=True)
    for each in (
        Field("priority", "Start priority", Kind.NUMBER, "--priority", body="priority", help="From -100 to 100."),
        Field(
            "spread", "Anti-affinity group", option="--spread", body="spread", help="Its VMs run on different hosts."
        ),
        Field(
            "replicas", "Disk replicas", Kind.NUMBER, "--replicas", body="replicas", help="0 uses the pool's setting."
        ),
        Field(
            "firmware",
            "Firmware",
            Kind.CHOICE,
            "--firmware",
            body="firmware",
            choices=("bios", "uefi", "uefi-secure"),
            empty="automatic",
        ),
        Field("tpm", "TPM 2.0", Kind.CHECKBOX, "--tpm", "--no-tpm", body="tpm"),
        Field(
            "watchdog",
            "Watchdog that resets a hung guest",
            Kind.CHECKBOX,
            "--watchdog",
            "--no-watchdog",
            body="watchdog",
        ),
        Field("tags", "Tags", Kind.LIST, "--tag", "--untag", body="tags", help="One on each line."),
    )
)


def _new_vm(body: dict[str, Any], entry: Entry) -> object:
    seed = {"user_data": body.pop("user_data", "")} | ({"ssh_keys": body.pop("ssh_keys")} if "ssh_keys" in body else {})
    return body | {"running": not entry.values["stopped"]} | ({"cloud_init": seed} if any(seed.values()) else {})


def _settings(scene: PageContext, values: Values) -> Values:
    vm = scene.snapshot.inventory.vms.get(values.get("name", ""))
    if vm is None or vm.spec is None:
        raise ConfigError(f"There is no VM {values.get('name', '')!r}")
    spec, project = vm.spec, project_of(vm.name)
    network = requested_network(spec)
    return {
        "cpus": str(spec.cpus),
        "memory": size_text(spec.memory_mib << 20),
        "network": network.removesuffix(f"@{project}"),
        "screen": YES * spec.screen,
        "priority": str(spec.priority),
        "spread": relative_name(spec.spread, project),
        "replicas": str(spec.replicas),
        "firmware": spec.devices.firmware,
        "tpm": YES * spec.devices.tpm,
        "watchdog": YES * spec.devices.watchdog,
        "tags": "\n".join(spec.tags),
    }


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
        command="vm launch",
        button="Create VM",
        title="Create a VM",
        action="vm.put",
        target=Target.NEW_OBJECT,
        route="POST /v1/vms",
        fields=(
            project_field("vm.put"),
            Field("image", "Image", Kind.CHOICE, ARGUMENT, body="image", required=True, choices=choices.disk_images),
            Field("name", "Name", option=ARGUMENT, body="name", required=True, in_project=True),
            _CPUS,
            replace(_MEMORY, empty="suited to the image"),
            Field(
                "disk",
                "Root disk",
                Kind.BYTES,
                "--disk",
                body="disk_bytes",
                empty="size of the image",
                help="For example 32GiB.",
            ),
            _NETWORK,
            Field(
                "cdrom",
                "Installation CD",
                Kind.CHOICE,
                "--cdrom",
                body="cdrom",
                choices=choices.isos,
                empty="none",
                help="Use it with the image blank.",
            ),
            _SCREEN,
            Field("stopped", "Do not start it yet", Kind.CHECKBOX, "--stopped"),
            Field("ssh_keys", "SSH public keys", Kind.LIST, "--ssh-key", body="ssh_keys", help="One on each line."),
            Field(
                "pool",
                "Pool",
                Kind.CHOICE,
                "--pool",
                body="pool",
                choices=choices.pools,
                empty="default",
                advanced=True,
            ),
            *_ADVANCED,
            Field("user_data", "cloud-init user data", Kind.DOCUMENT, "--cloud-init", body="user_data", advanced=True),
        ),
        body=_new_vm,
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
        fields=(
            subject(),
            *(replace(each, required=True, empty="") for each in (_CPUS, _MEMORY, _NETWORK)),
            _SCREEN,
            *(replace(each, empty="") for each in _ADVANCED),
        ),
        current=_settings,
        done="Saved {name}",
    ),
    _control("start", ""),
    _control(
        "stop",
        "The guest is asked to shut down.",
        Field(
            "force", "Power off at once, losing unsaved data", Kind.CHECKBOX, "--force", query="force", destructive=True
        ),
    ),
    _control("restart", "The guest shuts down and starts again."),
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
            Field("stopped", "Do not start it yet", Kind.CHECKBOX, "--stopped"),
        ),
        body=lambda body, entry: body | {"running": not entry.values["stopped"]},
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
        warning="This permanently deletes {name} with its disks and snapshots.",
        retype="name",
        action="vm.delete",
        route=f"DELETE /v1/vms/{{name}}?{WAIT}",
        fields=(
            subject(),
            Field("force", "Power it off first if it is running", Kind.CHECKBOX, "--force", query="force"),
        ),
        done="Deleted {name}",
        then="/vms",
    ),
)
