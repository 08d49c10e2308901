"""The forms for a VM's devices and snapshots, and for drives, images and backups."""

import secrets
from dataclasses import replace
from typing import Final

from plasmacloud.console.web.forms import choices
from plasmacloud.console.web.forms.model import ARGUMENT, PURGE, YES, Field, Form, Kind, Target, project_field, subject
from plasmacloud.console.web.forms.vm_forms import WAIT
from plasmacloud.vmc.service.image_sharing import is_shared

_VM: Final = subject("vm")
_BACKUP: Final = Field("backup", "Backup", Kind.CHOICE, ARGUMENT, required=True, source="/v1/vms/{vm}/backups")
_PART: Final = subject(in_project=False)
_DISK: Final = "/v1/vms/{vm}/disks/{name}"
_SIZE: Final = Field("size", "Size", Kind.BYTES, ARGUMENT, body="size_bytes", required=True, help="For example 100GiB.")
_NO_CLOUD_INIT: Final = Field(
    "no_cloud_init", "Give its VMs no cloud-init disk by default", Kind.CHECKBOX, "--no-cloud-init", advanced=True
)


def _link_form(verb: str) -> Form:
    return Form(
        command=f"vm nic {verb}",
        button=verb.capitalize(),
        title=f"{verb.capitalize()} {{name}} of {{vm}}",
        about="Only the link changes. The guest keeps the NIC.",
        action="vm.put",
        route=f"PATCH /v1/vms/{{vm}}/nics/{{name}}?{WAIT}",
        fields=(_VM, _PART),
        body=lambda _body, _entry: {"connected": verb == "connect"},
        done=f"{verb.capitalize()}ed {{name}}",
    )


def _drive_form(verb: str, about: str, done: str) -> Form:
    return Form(
        command=f"pool drive {verb}",
        button=verb.capitalize(),
        title=f"{verb.capitalize()} the drive {{path}}",
        about=about,
        action="cluster.change",
        target=Target.CLUSTER,
        route="POST /v1/drives/drain",
        fields=(subject("server", in_project=False), subject("path", in_project=False)),
        body=lambda _body, entry: {**entry.values, "draining": verb == "drain"},
        done=done,
    )


def _s3_field(name: str, label: str, kind: Kind = Kind.TEXT, empty: str = "") -> Field:
    option = f"--{name.replace('_', '-')}{'-file' * (kind is Kind.PASSWORD)}"
    return Field(name, label, kind, option, body=name, empty=empty, advanced=True, group="S3 settings")


_DRIVES: Final = (
    _drive_form("drain", "Its volumes move to other drives or machines. VMs keep running.", "Draining {path}"),
    _drive_form("undrain", "Volumes that have left the drive stay where they are.", "{path} is in use again"),
)

_DEVICES: Final = (
    Form(
        command="vm disk create",
        button="Add disk",
        title="Add a disk to {vm}",
        action="vm.put",
        route="POST /v1/vms/{vm}/disks",
        fields=(
            _VM,
            _SIZE,
            Field("name", "Name", option="--name", body="name", empty="automatic"),
            Field("bus", "Bus", Kind.CHOICE, "--bus", body="bus", choices=("scsi", "sata"), empty="virtio"),
        ),
        done="Added a disk",
    ),
    Form(
        command="vm disk grow",
        button="Grow",
        title="Grow the disk {name} of {vm}",
        about="A disk cannot shrink again.",
        action="vm.put",
        route=f"PATCH {_DISK}?{WAIT}",
        fields=(_VM, _PART, _SIZE),
        done="Grew {name} to {size}",
    ),
    Form(
        command="vm disk detach",
        button="Detach",
        title="Detach the disk {name} from {vm}",
        warning="Unmount the disk in the guest first, or unwritten data is lost. The disk itself is kept.",
        action="vm.put",
        route=f"PATCH {_DISK}?{WAIT}",
        fields=(_VM, _PART),
        body=lambda _body, _entry: {"attached": False},
        done="Detached {name}",
    ),
    Form(
        command="vm disk attach",
        button="Attach",
        title="Attach the disk {name} to {vm}",
        action="vm.put",
        route=f"PATCH {_DISK}?{WAIT}",
        fields=(_VM, _PART),
        body=lambda _body, _entry: {"attached": True},
        done="Attached {name}",
    ),
    Form(
        command="vm disk delete",
        button="Delete",
        title="Delete the disk {name} of {vm}",
        warning="This deletes the disk. The trash keeps it for a day.",
        destroys_vm_data=True,
        retype="name",
        action="vm.delete",
        route="DELETE /v1/vms/{vm}/disks/{name}",
        fields=(_VM, _PART, PURGE),
        done="Deleted {name}",
    ),
    Form(
        command="vm nic add",
        button="Add NIC",
        title="Add a NIC to {vm}",
        action="vm.put",
        route="POST /v1/vms/{vm}/nics",
        fields=(
            _VM,
            Field("network", "Network", option=ARGUMENT, body="network", required=True, choices=choices.networks),
            Field("vlan", "VLAN tag", Kind.NUMBER, "--vlan", body="vlan", empty="untagged"),
            Field("mac", "MAC address", option="--mac", body="mac", empty="automatic"),
            Field("model", "Model", Kind.CHOICE, "--model", body="model", choices=("e1000",), empty="virtio"),
        ),
        done="Added a NIC",
    ),
    Form(
        command="vm nic remove",
        button="Remove",
        title="Remove {name} from {vm}",
        warning="The guest loses its connections on this NIC.",
        action="vm.put",
        route=f"DELETE /v1/vms/{{vm}}/nics/{{name}}?{WAIT}",
        fields=(_VM, _PART),
        done="Removed {name}",
    ),
    _link_form("disconnect"),
    _link_form("connect"),
    Form(
        command="vm cdrom insert",
        button="Insert CD",
        title="Insert a CD into {vm}",
        action="vm.put",
        route=f"PUT /v1/vms/{{vm}}/cdrom?{WAIT}",
        fields=(
            _VM,
            Field("image", "ISO image", Kind.CHOICE, ARGUMENT, body="image", required=True, choices=choices.isos),
        ),
        done="Inserted {image}",
    ),
    Form(
        command="vm cdrom eject",
        button="Eject",
        title="Eject the CD of {vm}",
        action="vm.put",
        route=f"DELETE /v1/vms/{{vm}}/cdrom?{WAIT}",
        fields=(_VM,),
        done="Ejected the CD",
    ),
)

_NO_UNDO: Final = "No undo: do not keep the overwritten data in a snapshot"
_SNAPSHOTS: Final = (
    Form(
        command="vm snapshot create",
        button="Take snapshot",
        title="Take a snapshot of {vm}",
        about="A snapshot holds all disks of the VM, but not its memory.",
        action="vm.snapshot",
        route="POST /v1/vms/{vm}/snapshots",
        fields=(
            _VM,
            Field("name", "Name", option=ARGUMENT, body="name", required=True),
            Field("description", "Description", option="--description", body="description"),
        ),
        done="Took the snapshot {name}",
    ),
    Form(
        command="vm snapshot rollback",
        button="Roll back",
        title="Roll {vm} back to {name}",
        warning="Everything written to the disks of {vm} since this snapshot is lost. You can undo that for a day.",
        destroys_vm_data=True,
        retype="vm",
        action="vm.rollback",
        route=f"POST /v1/vms/{{vm}}/snapshots/{{name}}/rollback?{WAIT}",
        fields=(
            _VM,
            _PART,
            Field(
                "force", "If it is running, power it off and start it again", Kind.CHECKBOX, "--force", query="force"
            ),
            Field("start", "Start it afterwards", Kind.CHECKBOX, "--start", query="start"),
            Field("no_undo", _NO_UNDO, Kind.CHECKBOX, "--no-undo", query="no_undo"),
        ),
        done="Rolled back to {name}",
    ),
    Form(
        command="vm snapshot delete",
        button="Delete",
        title="Delete the snapshot {name} of {vm}",
        warning="This deletes the snapshot. It is kept for a day as undo~…, unless it already has such a name.",
        action="vm.delete-snapshot",
        route="DELETE /v1/vms/{vm}/snapshots/{name}",
        fields=(_VM, _PART, PURGE),
        done="Deleted the snapshot {name}",
    ),
)

_IMAGES: Final = (
    Form(
        command="image import",
        button="Upload image",
        title="Upload an image or ISO",
        action="image.put",
        target=Target.NEW_OBJECT,
        route="PUT /v1/images/{name}",
        fields=(
            project_field("image.put"),
            Field(
                "file",
                "File",
                Kind.FILE,
                ARGUMENT,
                required=True,
                help="qcow2, raw, vmdk, vhdx, vdi, OVA or ISO. It may be compressed.",
            ),
            Field("name", "Name", option="--as", required=True, in_project=True),
            Field("pool", "Pool", Kind.CHOICE, "--pool", query="pool", choices=choices.pools, empty="default"),
            Field("sha256", "Expected SHA-256", option="--sha256", query="sha256", advanced=True),
            Field(
                "data_disk",
                "This is a data disk that need not boot",
                Kind.CHECKBOX,
                "--data-disk",
                query="data_disk",
                advanced=True,
            ),
            Field(
                "replace", "Replace an image of this name", Kind.CHECKBOX, "--replace", query="replace", advanced=True
            ),
            replace(_NO_CLOUD_INIT, query="no_cloud_init"),
        ),
        done="Uploaded {name}",
    ),
    Form(
        command="image download",
        button="Download from URL",
        title="Download an image or ISO",
        about="The server downloads the file. Stay on this page until it has finished.",
        action="cluster.admin",
        target=Target.CLUSTER,
        route="POST /v1/images/{name}/download",
        fields=(
            project_field("image.put"),
            Field("url", "URL", option=ARGUMENT, body="url", required=True),
            Field("checksum", "SHA-256 or SHA-512", option="--checksum", body="checksum", required=True),
            Field("name", "Name", option="--as", required=True, in_project=True),
            Field("pool", "Pool", Kind.CHOICE, "--pool", body="pool", choices=choices.pools, empty="default"),
            replace(_NO_CLOUD_INIT, body="no_cloud_init"),
        ),
        done="Downloaded {name}",
    ),
    Form(
        command="image create",
        button="Make template",
        title="Make a template from {vm}",
        about="The root disk becomes an image for new VMs, including any secrets on it. The VM may keep running.",
        action="vm.export",
        route="POST /v1/vms/{vm}/image",
        fields=(
            replace(_VM, option="--from-vm"),
            Field("name", "Name of the image", option=ARGUMENT, body="name", required=True, in_project=True),
            Field(
                "snapshot",
                "Snapshot",
                Kind.CHOICE,
                "--snapshot",
                body="snapshot",
                choices=choices.snapshots,
                empty="current state",
            ),
        ),
        done="Created the image {name}",
        then="/images",
    ),
    Form(
        command="image set",
        button="Sharing",
        title="Share the image {name}",
        about="The users of every project can read everything in a shared image. Existing disks are unaffected.",
        action="image.put",
        route="PATCH /v1/images/{name}",
        fields=(
            subject(),
            Field("pool", "Pool", Kind.CHOICE, "--pool", query="pool", choices=choices.pools, empty="default"),
            Field("shared", "Share with all projects", Kind.CHECKBOX, "--shared", "--private", body="shared"),
        ),
        current=lambda scene, values: {
            "shared": YES if is_shared(scene.view, values.get("pool") or "default", values.get("name", "")) else ""
        },
        done="Saved the image {name}",
    ),
    Form(
        command="image delete",
        button="Delete",
        title="Delete the image {name}",
        warning="The image is permanently deleted. VMs that were created from it keep their disks.",
        action="image.delete",
        route="DELETE /v1/images/{name}",
        fields=(
            subject(),
            Field("pool", "Pool", Kind.CHOICE, "--pool", query="pool", choices=choices.pools, empty="default"),
        ),
        done="Deleted {name}",
    ),
)

_BACKUPS: Final = (
    Form(
        command="backup destination create",
        button="Add destination",
        title="Add a backup destination",
        action="cluster.admin",
        target=Target.CLUSTER,
        route="PUT /v1/backup-destinations/{name}",
        fields=(
            Field(
                "name", "Name", option=ARGUMENT, required=True, default="default", help="Users back up to “default”."
            ),
            Field(
                "place",
                "Directory or bucket",
                option=ARGUMENT,
                body="place",
                required=True,
                help="A share that every machine has mounted, or s3://BUCKET/PREFIX.",
            ),
            Field(
                "key",
                "Encryption key",
                Kind.DOCUMENT,
                "--key-file",
                body="key",
                required=True,
                suggest=lambda _scene, _values: secrets.token_hex(32),
                help="Save this new key outside the cluster now, or paste your own. It is never shown again, "
                "and you need it if the cluster is lost.",
            ),
            _s3_field("s3_endpoint", "Endpoint", empty="https://s3.example.com"),
            _s3_field("s3_region", "Region", empty="us-east-1"),
            _s3_field("s3_access_key", "Access key"),
            _s3_field("s3_secret_key", "Secret key", Kind.PASSWORD),
        ),
        done="Added the destination {name}",
    ),
    Form(
        command="backup destination confirm-key",
        button="Confirm key",
        title="Confirm your copy of the key of {name}",
        about="Without a copy outside the cluster, the backups are lost together with the cluster.",
        action="cluster.admin",
        target=Target.CLUSTER,
        route="POST /v1/backup-destinations/{name}/confirm-key",
        fields=(
            _PART,
            Field(
                "key",
                "Your copy",
                Kind.PASSWORD,
                "--key-file",
                body="key",
                required=True,
                help="Paste it from where you saved it.",
            ),
        ),
        done="Confirmed the key of {name}",
    ),
    Form(
        command="backup destination rescan",
        button="Rescan",
        title="Rescan the backup destination {name}",
        about="This lists all of its files, to rebuild its catalogue and to measure its space.",
        action="cluster.admin",
        target=Target.CLUSTER,
        route="POST /v1/backup-destinations/{name}/rescan",
        fields=(_PART,),
        done="Rescanned {name}",
    ),
    Form(
        command="backup destination delete",
        button="Delete",
        title="Delete the backup destination {name}",
        warning="The cluster forgets the destination and its stored key. The backups stay, but need your copy of it.",
        retype="name",
        action="cluster.admin",
        target=Target.CLUSTER,
        route="DELETE /v1/backup-destinations/{name}",
        fields=(_PART,),
        done="Deleted the destination {name}",
    ),
    Form(
        command="vm backup create",
        button="Back up",
        title="Back up {vm}",
        about="The VM keeps running. The backup is verified by a test restore, so this can take a while.",
        action="backup.create",
        route="POST /v1/vms/{vm}/backups",
        fields=(_VM,),
        done="Backed up {vm}",
    ),
    Form(
        command="vm backup restore",
        button="Restore",
        title="Restore a backup",
        about="The backup becomes a new VM, unless you restore it in place or choose one disk.",
        action="backup.restore",
        route="POST /v1/vms/{vm}/backups/{backup}/restore",
        preview="/v1/vms/{vm}/backups/{backup}/plan"
        "?target={name}&in_place={in_place}&disk={disk}&destination={destination}&live={live}",
        fields=(
            Field(
                "vm",
                "VM that was backed up",
                option=ARGUMENT,
                required=True,
                in_project=True,
                choices=choices.deleted_vms,
            ),
            _BACKUP,
            Field(
                "in_place",
                "In place: overwrite the disks of the stopped VM",
                Kind.CHECKBOX,
                "--in-place",
                body="in_place",
                destructive=True,
            ),
            Field("disk", "Only this disk", option="--disk", body="disk", empty="all disks"),
            Field("destination", "Destination", option="--destination", body="destination", empty="any"),
            Field("name", "New VM, or VM that gets the disk", option="--as", body="name", empty="the original name"),
            Field("pool", "Pool", Kind.CHOICE, "--pool", body="pool", choices=choices.pools, empty="the original pool"),
            Field("start", "Start it", Kind.CHECKBOX, "--start", body="start"),
            Field("live", "Live: start it at once, while its data follows", Kind.CHECKBOX, "--live", body="live"),
            Field("no_undo", _NO_UNDO, Kind.CHECKBOX, "--no-undo", body="no_undo"),
        ),
        done="Restored the backup {backup} of {vm}",
    ),
    Form(
        command="vm backup hold",
        button="Hold",
        title="Hold the backup {backup}",
        about="A held backup is not pruned.",
        action="backup.delete",
        target=Target.CLUSTER,
        route="PUT /v1/vms/{vm}/backups/{backup}/hold",
        fields=(
            _VM,
            _BACKUP,
            Field("for", "Duration", Kind.SECONDS, "--for", body="for_s", empty="until it is released"),
            Field("reason", "Reason", option="--reason", body="reason"),
        ),
        done="Holding the backup {backup} of {vm}",
    ),
    Form(
        command="vm backup release",
        button="Release",
        title="Release the backup {backup}",
        warning="If the backup has expired, the next prune deletes it.",
        action="backup.delete",
        target=Target.CLUSTER,
        route="DELETE /v1/vms/{vm}/backups/{backup}/hold",
        fields=(
            _VM,
            _BACKUP,
            Field("force", "Also end the holds of restores", Kind.CHECKBOX, "--force", query="force"),
        ),
        done="Released the backup {backup} of {vm}",
    ),
)

STORAGE_FORMS: Final = (*_DRIVES, *_DEVICES, *_SNAPSHOTS, *_IMAGES, *_BACKUPS)
